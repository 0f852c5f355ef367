"""scripts/mutate still matches the source. It takes half an hour and is only run manually."""

import pytest

from tests.mutation.mutate import ALSO, LISTED_ONLY, ROOT, TARGETS, mutations

FILES = TARGETS | LISTED_ONLY


def test_each_listed_check_occurs_once_in_a_mutated_file():
    assert {path for path, _, _ in ALSO} <= set(FILES)
    sources = {path: (ROOT / path).read_text() for path in FILES}
    assert [(path, text) for path, text, _ in ALSO if sources[path].count(text) != 1] == []


def test_each_listed_test_file_exists():
    named = {test for tests in FILES.values() for test in tests}
    assert [test for test in named if not (ROOT / test.partition("::")[0]).exists()] == []


@pytest.mark.soak
def test_all_checks_are_found_and_their_mutants_compile():
    mutants = [(path, source) for path in FILES for _, source in mutations(ROOT, path)]
    assert len(mutants) > 300
    for path, source in mutants:
        compile(source, path, "exec")

"""The pytest plugin that lists tests by CPU time, for `--most-expensive` and `--unmarked-slow`.

A test's time includes its function-scoped fixtures, and the child processes that it has waited
for. It excludes the work that tests share: first imports, and fixtures with a wider scope.
"""

from importlib.machinery import SourceFileLoader
from os import times

import pytest

QUICK_LIMIT_S = 0.2


def cpu_time():
    used = times()
    return used.user + used.system + used.children_user + used.children_system


class Stopwatch:
    """Counts CPU time, except during pauses, which may overlap."""

    def __init__(self):
        self._pauses = 0
        self._started_at = cpu_time()
        self._elapsed_s = 0.0

    def pause(self):
        self._update()
        self._pauses += 1

    def resume(self):
        self._update()
        self._pauses -= 1

    def lap(self):
        """Return the seconds since the previous lap."""
        self._update()
        elapsed_s = self._elapsed_s
        self._elapsed_s = 0.0
        return elapsed_s

    def _update(self):
        now = cpu_time()
        if not self._pauses:
            self._elapsed_s += now - self._started_at
        self._started_at = now


class CpuTimes:
    """Measures where the tests run, and lists from their reports, which xdist forwards."""

    def __init__(self):
        self._stopwatch = Stopwatch()
        self._reports = []

    def pytest_sessionstart(self):
        exec_module = SourceFileLoader.exec_module

        def exec_module_unmeasured(loader, module):
            self._stopwatch.pause()
            try:
                exec_module(loader, module)
            finally:
                self._stopwatch.resume()

        SourceFileLoader.exec_module = exec_module_unmeasured

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef, request):
        if fixturedef.scope == "function":
            return (yield)
        # Finalizers run in reverse order, so these two enclose the fixture's teardown.
        request.addfinalizer(self._stopwatch.resume)
        self._stopwatch.pause()
        try:
            return (yield)
        finally:
            self._stopwatch.resume()
            request.addfinalizer(self._stopwatch.pause)

    def pytest_runtest_logstart(self):
        self._stopwatch.lap()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item, call):
        report = yield
        if call.when == "teardown":
            report.cpu_s = round(self._stopwatch.lap(), 2)
            report.is_quick = not any(mark.name in ("slow", "soak") for mark in item.iter_markers())
        return report

    def pytest_runtest_logreport(self, report):
        if hasattr(report, "cpu_s"):
            self._reports.append(report)

    def pytest_terminal_summary(self, terminalreporter, config):
        reports = sorted(self._reports, key=lambda report: report.cpu_s, reverse=True)
        total_s = sum(report.cpu_s for report in reports)
        _write_list(
            terminalreporter,
            f"the most expensive tests, of {total_s:.0f} s of CPU time in all",
            reports[: config.getoption("most_expensive")],
        )
        if config.getoption("unmarked_slow"):
            _write_list(
                terminalreporter,
                f"quick tests with over {QUICK_LIMIT_S} s of CPU time; mark them `slow`",
                [report for report in reports if report.is_quick and report.cpu_s > QUICK_LIMIT_S],
            )


def _write_list(terminal, title, reports):
    if reports:
        terminal.write_sep("=", title)
    for report in reports:
        terminal.write_line(f"{report.cpu_s:6.2f} s  {report.nodeid}")

"""Runs real nodes in virtual time, with a different combination of features and faults per seed.

Every accepted message must be handled, dead-lettered or reported as lost, and routine operations
must lose, repeat and report nothing. A failing seed prints its timeline and the command to replay
it. The run ends with the number of times that each exemption was used.
"""

import argparse
import sys
from collections import Counter, defaultdict

from tests.soak.system import exemptions, idle
from tests.soak.system.plan import FAULTS, FEATURES, leaves_jobs_unkept, with_needs
from tests.soak.system.scenarios import SCENARIOS
from tests.soak.system.seeds import run_seeds

DEFAULT_SEEDS = 150
MAX_EXAMPLES = 3


def parse_arguments(arguments):
    lines = ["features:"]
    lines += [f"  {name:15}{feature.summary}" for name, feature in FEATURES.items()]
    lines += ["", "scenarios:"]
    lines += [f"  {name}\n      {each.script.__doc__}" for name, each in SCENARIOS.items()]
    parser = argparse.ArgumentParser(
        prog="scripts/soak system",
        description=__doc__,
        epilog="\n".join(lines),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    features = {"action": "append", "default": [], "choices": FEATURES, "metavar": "FEATURE"}
    add = parser.add_argument
    add("scenario", nargs="?", choices=SCENARIOS, metavar="SCENARIO", help="run only this script")
    add("--seed", type=int, help="the first seed (default: 0)")
    add("--seeds", type=int, help=f"how many (default: {DEFAULT_SEEDS}, or 1 with --seed)")
    add("--jobs", type=int, default=2, help="processes (default: 2)")
    add("--with", dest="forced", help="add a feature to every seed", **features)
    add("--without", help="do not select a feature", **features)
    add("--graceful", action="store_true", help="only routine operations, and no faults")
    add("--verbose", action="store_true", help="print every timeline, violation and log line")
    add("--idle", type=int, metavar="COPIES", help="measure an idle map's traffic instead")
    add("--writers", type=int, default=2, help="with --idle (default: 2)")
    options = parser.parse_args(arguments)
    if options.graceful and options.scenario:
        parser.error("--graceful selects random plans, so it cannot be used with a scenario")
    forced = with_needs(options.forced)
    if options.graceful and (faults := forced.intersection(FAULTS)):
        parser.error(f"--graceful excludes {', '.join(sorted(faults))}")
    if options.graceful and leaves_jobs_unkept(forced):
        parser.error("--graceful excludes all_stop together with features that interrupt keepers")
    return options


def replay_command(options, seed):
    words = ["scripts/soak system", options.scenario, f"--seed {seed}"]
    words += ["--graceful"] if options.graceful else []
    words += [f"--with {name}" for name in options.forced]
    words += [f"--without {name}" for name in options.without]
    return " ".join(filter(None, words))


def describe(outcome, max_examples):
    """Return the timeline, and examples of each violated invariant."""
    lines = [f"  {at:9.3f}  {text}" for at, text in outcome.timeline]
    examples = defaultdict(list)
    for invariant, text in outcome.violations:
        examples[invariant].append(text)
    for invariant, texts in examples.items():
        lines.append(f"  violated {len(texts)} times: {invariant}")
        lines += [f"    {text}" for text in texts[:max_examples]]
    return "\n".join(lines)


def describe_exemptions(uses):
    """Return a line for each exemption, with its uses by the kind of event."""
    lines = ["uses of exemptions:"]
    for name in exemptions.NAMES:
        kinds = {kind: count for (each, kind), count in sorted(uses.items()) if each == name}
        details = ", ".join(f"{kind}: {count}" for kind, count in kinds.items())
        lines.append(f"  {sum(kinds.values()):6}  {name:32}{details}".rstrip())
    return "\n".join(lines)


def main(arguments=None):
    options = parse_arguments(arguments)
    if options.idle:
        return idle.main(options.idle, options.writers)
    first = options.seed or 0
    count = options.seeds or (DEFAULT_SEEDS if options.seed is None else 1)
    seeds = range(first, first + count)
    failed = []
    totals = Counter()
    uses = Counter()
    total_cpu_s = 0.0
    for outcome, cpu_s in run_seeds(options, seeds):
        seed = outcome.plan.seed
        verdict = "FAILED" if outcome.violations else "ok"
        print(f"seed {seed}: {verdict} ({cpu_s:.1f} s, {outcome.fingerprint}) {outcome.plan}")
        if outcome.violations or options.verbose:
            print(describe(outcome, None if options.verbose else MAX_EXAMPLES))
        if outcome.violations:
            print(f"  replay: {replay_command(options, seed)}")
            failed.append(seed)
        sys.stdout.flush()
        totals.update(outcome.counts)
        uses.update(outcome.exemptions)
        total_cpu_s += cpu_s
    print(describe_exemptions(uses))
    print(", ".join(f"{name}: {total}" for name, total in sorted(totals.items())))
    print(f"{total_cpu_s / count:.1f} CPU seconds per seed")
    print(f"{len(failed)} of {count} seeds failed", *failed)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())

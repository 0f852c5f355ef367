"""The whole-system test, `scripts/soak system`: real nodes in virtual time, with all features.

A seed selects a combination of features (plan.py). The run starts nodes (deployment.py, sites.py,
disk.py, instances.py) under policies (policies.py), gives them work (workload.py, failed_jobs.py,
pending_jobs.py, maps.py) and injects faults (faults.py, blackouts.py, overload.py, pauses.py,
renewal.py, replacements.py, hung_disks.py, breakdowns.py), or follows a script (scenarios.py).
After the faults, it restarts readers (backlogs.py) and several services (releases.py) gracefully.
Everything that happens is recorded (history.py, secrecy.py), and checked against eleven rules
(checks.py, losses.py, order.py, waits.py, promise.py, finished.py, copies.py, delays.py). A run
with a durable group ends with restarts of the whole cluster (cluster_restarts.py). All exemptions
are in exemptions.py, which finds its evidence through events.py and keepers.py. A seed determines
the whole run (trace.py).

To add a feature, list it in `plan.FEATURES`, and act on `"name" in plan` where it matters.
"""

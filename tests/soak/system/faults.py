"""Injects the faults of a plan, aimed at the moments when they are most likely to do harm.

A step first waits for a moment: a message in transit, a running call, a call that waits for a
retry, or a hand-over. It then acts on a process that is involved. Steps overlap. They never touch
the witness or the hub, and always leave a replica that has the backlog.
"""

import asyncio
from math import inf

from tests.soak.system.plan import ARCHIVE, BANDWIDTH, DISRUPTIONS, LARGE_BYTES, SMALL_OUTBOX
from tests.soak.system.policies import CHANGING_READERS, NEW_READER, make_version

TARGET_ROLES = ("api", "reader", "worker")
OUTAGES = ("restart", "restart", "crash", "partition", "pause")
AIM_TIMEOUT_S = 4.0
ACK_DELAY_S = 0.025
# With shutdown_timeout = 10 s, these end between its steps, or after the last.
LONG_CALLS_S = (5.5, 6.5, 7.5, 8.0, 8.8, 9.5, 12.0)


class Faults:
    """The actions of a random run. Scenarios also call them directly."""

    def __init__(self, deployment, workload, secrecy):
        self._deployment = deployment
        self._workload = workload
        self._secrecy = secrecy
        self._history = deployment.history
        self._plan = deployment.plan
        self._rng = self._plan.rng("faults")
        self._roles = (*TARGET_ROLES, ARCHIVE) if "copies" in self._plan else TARGET_ROLES
        self._latency_s = 0.0005

    def degrade_network(self):
        """Apply the plan's packet loss, latency and bandwidth. Return the faults to heal."""
        plan, net, faults = self._plan, self._deployment.net, []
        if "loss" in plan:
            is_graceful = not plan.features.intersection(DISRUPTIONS)
            share = 0.03 if is_graceful else self._rng.choice((0.03, 0.05, 0.1))
            self._deployment.log(f"{share:.0%} packet loss")
            faults.append(net.lose(share))
        if "latency" in plan:
            self._latency_s = self._rng.choice((0.01, 0.025, 0.05))
            self._deployment.log(f"{self._latency_s * 1000:g} ms of latency")
            faults.append(net.delay(self._latency_s))
        if "bandwidth" in plan:
            self._deployment.limit_bandwidth(BANDWIDTH)
        # A round trip, and two retransmissions, or a large message ahead on a slow link.
        self._history.delay_s = (
            2 * self._latency_s
            + (6 * self._latency_s + 3 * ACK_DELAY_S if "loss" in plan else 0.0)
            + (LARGE_BYTES[-1] / BANDWIDTH if "bandwidth" in plan else 0.0)
        )
        return faults

    async def inject(self):
        """Run the plan's steps. Each kind of action occurs at least once."""
        plan, rng = self._plan, self._rng
        repeated = {
            "joins": (self._join, self._scale_in),
            "restarts": (self._restart, self._deploy),
            "drain": (self._drain,),
            "long_calls": (self._stop_during_long_call,),
            "crashes": (self._crash,),
            "partitions": (self._partition, self._restart_publisher_in_partition),
            "policies": (self._change_policy,),
            "pauses": (self._pause,),
        }
        single = {
            "rolling": self.roll,
            "outages": self._outage,
            "new_readers": self.add_new_reader,
            "relapses": self._relapse,
            "bandwidth": self._saturate,
            "full_outbox": self._fill_outbox,
        }
        choices = [action for name in repeated if name in plan for action in repeated[name]]
        actions = choices + [single[name] for name in single if name in plan]
        if choices:
            actions += rng.choices(choices, k=max(0, plan.steps - len(actions)))
        if "policies" in plan:
            actions += [self._change_policy] * 2
        rng.shuffle(actions)
        steps = []
        for action in actions:
            await asyncio.sleep(rng.choice((0.0, 0.3, 2.0, 4.0)) * rng.uniform(0.5, 1.5))
            steps.append(self._deployment.spawn(action()))
        await asyncio.gather(*steps, asyncio.sleep(3.0))

    async def ask_for_keys(self):
        """Let nodes ask for every key, directly and through relays, until cancelled."""
        rng = self._plan.rng("spy")
        while True:
            await asyncio.sleep(rng.expovariate(0.5))
            if processes := self._deployment.running("spy", "hub", *self._roles):
                self._secrecy.ask_for_all_keys(rng.choice(processes))

    # --- aiming -----------------------------------------------------------------------------------

    async def _aim(self, *roles, may_be_busy=False):
        """Wait for a critical moment, and return a process to act on, or None if there is none."""
        plan, rng = self._plan, self._rng
        moments = ["transit"]
        if "large" in plan:
            moments += ["large transit"] * 2
        if "groups" in plan:
            moments += ["call", "hand-over"]
        if "retries" in plan:
            moments.append("retry")
        moment = rng.choice(moments)
        involved = await self._wait_for(moment)
        candidates = [
            process
            for process in self._deployment.nodes
            if process.role in roles
            and (process.is_serving or (may_be_busy and process is involved))
            and self._is_expendable(process)
        ]
        if not candidates:
            return None
        is_direct = involved in candidates and rng.random() < 0.6
        target = involved if is_direct else rng.choice(candidates)
        if involved is not None:
            self._deployment.log(f"aiming at a {moment} of {involved.name}")
            self._history.counts[f"aimed at a {moment}"] += 1
        return target

    async def _wait_for(self, moment):
        deployment, rng = self._deployment, self._rng
        if moment == "large transit":
            publisher = self._send(size=rng.choice(LARGE_BYTES))
            await asyncio.sleep(self._latency_s * rng.uniform(1.0, 12.0))
            return publisher
        if moment == "transit":
            publisher = self._send()
            await asyncio.sleep(self._latency_s * rng.uniform(0.0, 2.0))
            return publisher
        if moment == "retry":
            self._send(failures=self._plan.retries)
        process = await deployment.moment(moment, AIM_TIMEOUT_S)
        delay_s = {"call": self._plan.work_s / 2, "retry": 0.2, "hand-over": 0.8}[moment]
        await asyncio.sleep(delay_s * rng.random() ** 2)
        return process

    def _send(self, **traits):
        """Start to publish a message, and return its publisher."""
        publishers = self._deployment.serving("api")
        if not publishers:
            return None
        publisher = self._rng.choice(publishers)
        self._deployment.spawn(self._workload.publish(publisher, **traits))
        return publisher

    def _is_expendable(self, process):
        """Whether the group keeps a replica with the whole backlog if this process ends."""
        if process not in self._deployment.nodes or process.identity in self._history.revoked:
            return False
        if process.ready_at == inf and self._deployment.now() == process.started_at:
            return False
        others = (each for each in self._deployment.serving("worker") if each is not process)
        return process.role != "worker" or any(map(self._has_backlog, others))

    def _has_backlog(self, replica):
        joined_in_partition = any(
            each.began_at < replica.ready_at and replica.started_at < each.healed_at + 10.0
            for each in self._history.partitions
        )
        return replica.identity != NEW_READER and not joined_in_partition

    # --- graceful actions -------------------------------------------------------------------------

    async def _join(self):
        await self._aim()
        await self._deployment.add_replica()

    async def _scale_in(self):
        if process := await self._aim("worker"):
            await self._deployment.stop(process)

    async def _restart(self):
        if process := await self._aim(*self._roles):
            await self.restart(process, self._rng.uniform(0.0, 6.0))

    async def _drain(self):
        if process := await self._aim(*self._roles):
            await self.restart(process, 0.5, drained_s=self._rng.uniform(0.0, 6.0))

    async def restart(self, process, down_s, drained_s=None):
        await self._deployment.stop(process, drained_s)
        if process.crashed_at == inf:  # otherwise the crash restarts it
            await asyncio.sleep(down_s)
            await self._deployment.start(process.name)

    async def _deploy(self):
        """Restart a publisher while a subscriber is down."""
        if process := await self._aim("reader", "worker"):
            await asyncio.gather(self.restart(process, 6.0), self._restart_publisher(2.0))

    async def _restart_publisher(self, delay_s):
        await asyncio.sleep(delay_s)
        if publishers := self._deployment.serving("api"):
            await self.restart(self._rng.choice(publishers), 0.0)

    async def roll(self):
        """Replace each replica, starting the new one first."""
        deployment = self._deployment
        for process in deployment.serving("worker"):
            if "large" in self._plan:
                await self._wait_for("large transit")
            await deployment.add_replica()
            if process.is_serving and self._is_expendable(process):
                await deployment.stop(process)

    async def _stop_during_long_call(self):
        deployment = self._deployment
        if len(deployment.serving("worker")) < 2:
            await deployment.add_replica()
        self._send(work_s=self._rng.choice(LONG_CALLS_S), failures=0)
        process = await deployment.moment("long call", 15.0)
        if process and process.is_serving and self._is_expendable(process):
            self._history.counts["aimed at a long call"] += 1
            await self.restart(process, 1.0)

    async def _fill_outbox(self):
        if publishers := self._deployment.running("api"):
            await self._workload.burst(self._rng.choice(publishers), SMALL_OUTBOX + 10)

    async def scale_to_zero(self):
        """Stop all replicas, together or in turn."""
        deployment, stops = self._deployment, []
        for process in deployment.serving("worker"):
            stops.append(deployment.spawn(deployment.stop(process)))
            await asyncio.sleep(self._rng.choice((0.0, 1.0, 11.0)))
        await asyncio.gather(*stops)

    # --- disruptions ------------------------------------------------------------------------------

    async def _crash(self):
        deployment, rng = self._deployment, self._rng
        process = await self._aim(*self._roles, may_be_busy=True)
        if process is None:
            return
        await deployment.crash(process)
        if "policies" in self._plan and rng.random() < 0.5:
            self._secrecy.forget_keys(process.name)
        await asyncio.sleep(rng.uniform(0.5, 8.0))
        if process.role == "worker" and rng.random() < 0.5:
            await deployment.add_replica()
        else:
            await deployment.start(process.name)

    async def _cut_off(self, process, duration_s):
        names = {process.name}
        if self._rng.random() < 0.3 and (others := self._deployment.serving(*self._roles)):
            names.add(self._rng.choice(others).name)
        with self._deployment.partition(*sorted(names)):
            await asyncio.sleep(duration_s)

    async def _any_target(self, *roles):
        """Like `_aim`, but also return the last replica, which a partition does not remove."""
        process = await self._aim(*roles)
        serving = self._deployment.serving(*roles)
        if serving and (process is None or self._rng.random() < 0.3):
            return self._rng.choice(serving)
        return process

    async def _partition(self):
        if process := await self._any_target(*self._roles):
            await self._cut_off(process, self._rng.choice((1.0, 4.0, 12.0, 25.0)))

    async def _restart_publisher_in_partition(self):
        if process := await self._any_target("reader", "worker"):
            await asyncio.gather(self._cut_off(process, 12.0), self._restart_publisher(2.0))

    async def _outage(self):
        if process := await self._any_target(*self._roles):
            await self._cut_off(process, self._rng.uniform(25.0, 40.0))

    async def _pause(self):
        process = await self._any_target(*self._roles)
        if process and not self._deployment.pauses.is_paused(process):
            await self._deployment.pause(process, self._rng.choice((0.5, 3.0, 12.0, 25.0)))

    async def _relapse(self):
        if process := await self._aim("reader"):
            outages = self._rng.choices(OUTAGES, k=self._rng.randint(2, 4))
            await self.relapse(process, outages)

    async def relapse(self, process, outages):
        """Put a node through several of `OUTAGES`, with no time to catch up in between."""
        deployment, rng = self._deployment, self._rng
        for outage in outages:
            await deployment.until_resumed(process)
            if process not in deployment.nodes or process.stopping_at < inf:
                return  # another step has ended it, and will restart it
            self._history.counts["outages in a row"] += 1
            down_s = rng.choice((0.5, 2.0, 6.0))
            if outage == "pause":
                await asyncio.gather(deployment.pause(process, down_s), self._burst())
            elif outage == "partition":
                with deployment.partition(process.name):
                    await asyncio.gather(asyncio.sleep(down_s), self._burst())
            else:
                await (deployment.crash if outage == "crash" else deployment.stop)(process)
                if outage == "restart" and process.crashed_at < inf:
                    return
                await asyncio.gather(asyncio.sleep(down_s), self._burst())
                process = await deployment.launch(process.name)
            await asyncio.sleep(self._latency_s * rng.uniform(0.0, 12.0))

    async def _burst(self):
        if publishers := self._deployment.running("api"):
            await self._workload.burst(self._rng.choice(publishers), 10)

    async def _saturate(self):
        """Fill all links of a publisher with direct messages, while it sends a large message."""
        deployment = self._deployment
        if not (publishers := deployment.running("api")):
            return
        publisher = self._rng.choice(publishers)
        deployment.log(f"{publisher.name} fills its links")
        self._history.counts["saturations"] += 1
        receivers = deployment.serving("reader", "worker", "witness")
        floods = [self._workload.flood(publisher, each, 3.0) for each in receivers]
        await asyncio.gather(*floods, self._workload.publish(publisher, size=LARGE_BYTES[0]))

    # --- policies ---------------------------------------------------------------------------------

    async def _change_policy(self):
        """Change the readers, perhaps revoke one, and roll the file out unevenly."""
        rng, revoked = self._rng, self._history.revoked
        await self._wait_for("transit")
        if rng.random() < 0.2:
            revoked.setdefault(CHANGING_READERS[1], self._deployment.now())
        candidates = [name for name in CHANGING_READERS if name not in revoked]
        eu = [name for name in candidates if rng.random() < 0.7]
        us = [name for name in candidates if rng.random() < 0.7]
        if "dead_letters" in self._plan:  # their topic needs the same readers as both sources
            us = eu
        await self.change_readers(eu, us, 4.0)

    async def change_readers(self, eu, us, duration_s, skipped=()):
        """Set the readers of both private topics, on all but the `skipped` nodes."""
        revoked = sorted(self._history.revoked)
        self._deployment.log(f"new policy: readers {eu} and {us}, revoked {revoked}")
        version = make_version(eu, us, revoked)

        async def install(name):
            await asyncio.sleep(self._rng.uniform(0.0, duration_s))
            if name not in (*self._history.revoked, *skipped):
                policies.install(name)

        policies = self._deployment.policies
        policies.versions.append(version)
        await asyncio.gather(*map(install, sorted({each.name for each in self._history.processes})))

    async def add_new_reader(self):
        """Grant `read` to a new identity everywhere, and then start a replica with it."""
        readers = [*CHANGING_READERS, NEW_READER]
        await self.change_readers(readers, readers, 0.0)
        await asyncio.sleep(3.0)
        return await self._deployment.add_replica(NEW_READER)

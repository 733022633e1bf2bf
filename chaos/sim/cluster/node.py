"""One simulated node: a machine with a disk and a clock, and the whole real node that runs on it, life after life.

`start` makes a `NodeRuntime` over a loop, threads, disk and network of the simulation; nothing of it is replaced but
what `cluster.system.System` names. A node that ends itself without a disk fault broke a rule: a violation.
"""

from __future__ import annotations

import random
import traceback
from asyncio import events
from typing import TYPE_CHECKING, Any, Final

from lastgood_server.chaos.sim.cluster.calls import Done, SimCalls
from lastgood_server.chaos.sim.cluster.clock import NodeClock
from lastgood_server.chaos.sim.cluster.config import SettingsFile, config_of
from lastgood_server.chaos.sim.cluster.life import Life
from lastgood_server.chaos.sim.cluster.long_entries import LongEntries
from lastgood_server.chaos.sim.cluster.loop import NodeLoop
from lastgood_server.chaos.sim.cluster.system import sim_system
from lastgood_server.chaos.sim.cluster.threads import SimThreads
from lastgood_server.chaos.sim.disk import PowerCut, SimDisk
from lastgood_server.cluster.consensus.seams import Base
from lastgood_server.cluster.runtime import NodeRuntime
from lastgood_server.node.checkpoint.checkpointer import InstallRun

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.world import World

STOP_S: Final = 5.0  # a graceful stop that takes longer is ended as an operator would
DIE_S: Final = 0.3  # a death that waits for an effect comes after so long at the latest


class SimNode:
    """See the module. Methods are called from the timeline, never from inside a node's own code."""

    def __init__(self, world: World, name: str, file: SettingsFile, rng: random.Random) -> None:
        self.world, self.name, self.rng = world, name, rng
        self.file = file
        self.switched_off = False  # nothing starts it
        scenario = world.scenario
        drift = scenario.clock_drift
        origin_s, rate = rng.uniform(0, 1000), 1 + rng.uniform(-drift, drift)
        is_set = scenario.archive_bytes > 0 or scenario.deadlines > 0
        self.clock = NodeClock(world.timeline, origin_s=origin_s, rate=rate, is_set=is_set)
        self.disk = self._new_disk()
        self.up = False
        self.paused = self.stopping = False
        self.starts = 0
        self.halted: BaseException | None = None
        self.excused = False  # a disk fault that may end the process was injected in this life
        self.rotten = False
        self.is_sound = True  # its disk has never been full, rotten or lost, and no sync has failed
        self.installed_ms = 0  # wall time at which it got its last copy of the state
        self.sync_s = 0.0  # added to every fdatasync
        self.runtime: NodeRuntime | None = None
        self.life: Life | None = None
        self.calls = SimCalls(self)
        self._threads: SimThreads | None = None
        self._long_entries: LongEntries | None = None
        self._power_next = False
        self._without_power = False

    def _new_disk(self) -> SimDisk:
        return SimDisk(self.rng.randrange(1 << 30), capacity_bytes=self.world.scenario.disk_bytes)

    # ---------------------------------------------------------------- parts, None while it is down
    @property
    def machine(self) -> Any:
        return None if self.runtime is None else self.runtime.machine

    @property
    def journal(self) -> Any:
        return None if self.runtime is None else self.runtime.journal

    @property
    def replica(self) -> Any:
        return None if self.runtime is None else self.runtime.replica

    @property
    def storage(self) -> Any:
        return None if self.runtime is None else self.runtime.storage

    @property
    def service(self) -> Any:
        return None if self.runtime is None else self.runtime.service

    @property
    def keeper(self) -> Any:
        return None if self.runtime is None else self.runtime.keeper

    @property
    def checkpointer(self) -> Any:
        return None if self.runtime is None else self.runtime.keeper.checkpointer

    @property
    def leads(self) -> bool:
        return self.runtime is not None and self.runtime.replica.role == "leader"

    # ---------------------------------------------------------------- starting
    def start(self) -> None:
        """Recovers what the disk holds and takes part."""
        if self.up or self.switched_off:
            return
        world = self.world
        if self._without_power:
            self.disk.restart(keep=self.rng.choice([0.0, 0.5, 0.9]), torn=0.5)
            self._without_power = False
            world.network.power_back(self.name)
        self.starts += 1
        self.up, self.halted = True, None
        self.paused = self.stopping = False
        self.excused = self.rotten
        self.disk.fail_sync = None
        world.trace(f"{self.name} starts ({self.starts})")
        life = self.life = Life(self.name, world.timeline, self.clock, self._died)
        loop = life.loop = NodeLoop(life, world.network, world.scenario.timer_s)
        rng = random.Random(self.rng.random())
        threads = self._threads = SimThreads(life, rng, world.scenario.work_s, self._unhandled)
        loop.failed = self._unhandled
        self.disk.on_effect, self.disk.before_sync = life.effect, self._before_sync
        system = sim_system(
            scenario=world.scenario,
            life=life,
            loop=loop,
            network=world.network,
            threads=threads,
            disk=self.disk,
            rng=rng,
            wall_ms=self.clock.wall_ms,
        )
        config = config_of(self.name, self.file, world.scenario)
        runtime = NodeRuntime(config, self._fatal, world.builds.outfit(self, system))
        life.after(0.0, self._boot, runtime, loop)

    def _boot(self, runtime: NodeRuntime, loop: NodeLoop) -> None:
        events._set_running_loop(loop)
        try:
            runtime.open()
        except Exception as error:
            self._fatal(error)
            return
        finally:
            events._set_running_loop(None)
        try:
            list(runtime.machine.registry.by_uid.values())  # Spaces are loaded on first use.
        except Exception as error:
            self.world.bad("2 equal roots", f"{self.name} recovered a space that it cannot load: {error!r}")
            self._fatal(error)
            return
        self.runtime = runtime
        self.world.builds.opened(self)
        self._long_entries = LongEntries(runtime.machine, loop)
        self._listen(runtime)
        self.world.watch.opened(self)
        loop.create_task(self._begin(runtime))

    def _listen(self, runtime: NodeRuntime) -> None:
        """Where the world's watch hears of what happens inside."""
        watch, keeper = self.world.watch, runtime.keeper
        after_durable = keeper.after_durable

        def durable() -> None:
            after_durable()
            base = keeper.checkpointer.base
            if base is not None:
                self.world.trace(f"{self.name} has a durable checkpoint of {base.index}")
                watch.durable(self, base)

        keeper.after_durable = durable
        finish_install = keeper.checkpointer.finish_install

        def installed(run: InstallRun) -> None:
            finish_install(run)
            base, self.installed_ms = keeper.checkpointer.base, self.clock.wall_ms()
            self.world.trace(f"{self.name} installed {run.base.index}")
            watch.installed(self, base if base is not None else Base(run.base.index, run.base.term, 0, 0, b""))

        keeper.checkpointer.finish_install = installed  # type: ignore[method-assign]

        def applied(index: int) -> None:
            watch.applied(self, index)

        runtime.replica.on_applied = applied

    async def _begin(self, runtime: NodeRuntime) -> None:
        try:
            await runtime.begin()
        except Exception as error:
            self._fatal(error)
            return
        role_changed = runtime.replica.on_role_change

        def told() -> None:
            replica = runtime.replica
            self.world.trace(f"{self.name} is {replica.role} in term {replica.term}, leader {replica.leader}")
            if role_changed is not None:
                role_changed()

        runtime.replica.on_role_change = told
        runtime.replica.core.on_role_change = told
        self.world.watch.started(self)

    def _before_sync(self, path: str) -> None:
        """An fdatasync takes its time: of the thread that asked for it."""
        seconds = self.rng.choice(self.world.scenario.sync_s) * (0.5 + self.rng.random()) + self.sync_s
        threads, life = self._threads, self.life
        if threads is None or life is None:
            return
        if threads.inside:
            threads.sleep(seconds)
        elif isinstance(life.loop, NodeLoop):
            life.loop.stall(seconds)

    # ---------------------------------------------------------------- ending
    def crash(self, power: bool = False, *, after_effects: int | None = None) -> None:
        """SIGKILL, or the power goes. `after_effects`: right before that many-th next effect, or DIE_S later."""
        life = self.life
        if not self.up or life is None:
            return
        if after_effects is None:
            self._end("power" if power else "crash")
            return
        self._power_next = power
        life.effects_left = after_effects
        self.world.timeline.after(DIE_S, self._die_anyway, life)

    def _die_anyway(self, life: Life) -> None:
        if life is self.life and self.up and life.effects_left is not None:
            self._end("power" if self._power_next else "crash")

    def _died(self) -> None:
        """At an effect, deep inside the node's own code."""
        if self.life is not None:
            self.life.dead = True
        self.world.timeline.after(0.0, self._end, "power" if self._power_next else "crash")

    def _end(self, why: str) -> None:
        life, threads = self.life, self._threads
        if not self.up or life is None or threads is None:
            return
        self.world.trace(f"{self.name} is down: {why}")
        self.world.watch.down(self, why)
        self.up = self.paused = False
        life.end()
        threads.end()
        if isinstance(life.loop, NodeLoop):
            life.loop.end()
        power = why == "power"
        self.world.network.gone(life, power=power)
        if power:
            self.world.network.off.add(self.name)
            self.disk.power_cut()
            self._without_power = True
        else:
            self.disk.kill()
        self.disk.on_effect = self.disk.before_sync = None
        self.world.graveyard.append((self.runtime, life, life.loop, threads))  # none of it goes before the run is over
        self.runtime = self.life = self._threads = self._long_entries = None
        self.calls.broken()

    def stop(self) -> None:
        """As SIGTERM: hands leadership over, closes everything, is gone."""
        life, runtime = self.life, self.runtime
        if not self.up or self.paused or self.stopping or life is None:
            return
        if runtime is None or not isinstance(life.loop, NodeLoop):
            self._end("crash")
            return
        self.world.trace(f"{self.name} is asked to stop")
        life.run(self._begin_stop, runtime, life.loop, life)
        self.world.timeline.after(STOP_S, self._stop_anyway, life)

    def _begin_stop(self, runtime: NodeRuntime, loop: NodeLoop, life: Life) -> None:
        self.stopping = True
        loop.create_task(self._stop(runtime, life))

    async def _stop(self, runtime: NodeRuntime, life: Life) -> None:
        try:
            await runtime.stop()
        except Exception as error:
            self._unhandled(error)
        self.world.timeline.after(0.0, self._stopped, life, "stop")

    def _stop_anyway(self, life: Life) -> None:
        self._stopped(life, "crash")

    def _stopped(self, life: Life, why: str) -> None:
        if life is self.life:
            self._end(why)

    def _fatal(self, error: BaseException) -> None:
        """The process ends itself. Without a disk fault that is a violation."""
        life = self.life
        if life is None or life.dead or self.halted is not None:
            return
        self.halted = error
        where = traceback.extract_tb(error.__traceback__)
        place = f" ({where[-1].filename.rsplit('/', 1)[-1]}:{where[-1].lineno})" if where else ""
        text = f"{self.name} halted: {type(error).__name__}: {error}{place}"
        self.world.trace(text)
        if self.world.loud:
            traceback.print_exception(error)
        if not self.world.builds.refused(self, error) and not self.excused:
            self.world.bad("10 halt", text)
        self.world.watch.halted(self, error)
        life.dead = True
        self.world.timeline.after(0.0, self._end, "halt")

    def _unhandled(self, error: BaseException) -> None:
        """Handles an uncaught exception: in production a log line, here a violation."""
        if isinstance(error, PowerCut) or self.life is None or self.life.dead:
            return
        if self.world.loud:
            traceback.print_exception(error)
        where = traceback.extract_tb(error.__traceback__)
        place = f" ({where[-1].filename.rsplit('/', 1)[-1]}:{where[-1].lineno})" if where else ""
        self.world.bad("unhandled", f"{self.name}: {type(error).__name__}: {error}{place}")

    # ---------------------------------------------------------------- faults
    def switch_off(self) -> None:
        """The machine goes down, and stays down until `switch_on`."""
        self.crash(power=self.rng.random() < 0.5)
        self.switched_off = True

    def switch_on(self) -> None:
        self.switched_off = False
        self.start()

    def slow_entry(self, seconds: float) -> None:
        """The next entry that this process applies takes so long."""
        if self._long_entries is not None:
            self.world.trace(f"{self.name}: the next entry takes {seconds:.2f} s")
            self._long_entries.next_s = seconds

    def pause(self, seconds: float) -> None:
        """As SIGSTOP: the kernel still takes what comes."""
        if self.up and not self.paused and self.life is not None:
            self.world.trace(f"{self.name} is paused for {seconds:.2f} s")
            self.paused = self.life.paused = True
            self.world.timeline.after(seconds, self._resume_life, self.life)

    def _resume_life(self, life: Life) -> None:
        if life is self.life:
            self.resume()

    def resume(self) -> None:
        if self.up and self.paused and self.life is not None:
            self.world.trace(f"{self.name} goes on")
            self.paused = False
            self.life.resume()

    def lose_disk(self, copy: SimDisk | None = None) -> None:
        """The machine comes back with an empty disk under the old name, or with that copy of an earlier one."""
        self.crash(power=True)
        self.world.trace(f"{self.name} has lost its disk{' and gets an older copy' if copy else ''}")
        self.rotten = self.is_sound = False
        self.disk = copy or self._new_disk()
        self._without_power = False
        self.world.network.power_back(self.name)

    def rot(self, rng: random.Random, prefix: str = "/data/") -> str | None:
        """Flips a bit of a file and says where. Returns None if there is nothing to rot."""
        found = self.disk.rot(rng, prefix)
        if found is not None:
            self.rotten, self.excused, self.is_sound = True, True, False
            self.world.trace(f"{self.name}: a bit rots at {found}")
        return found

    def fill_disk(self, left_bytes: int = 0) -> None:
        """Others took the room."""
        self.world.trace(f"{self.name} has {left_bytes} bytes of room left")
        self.disk.capacity_bytes, self.is_sound = self.disk.used_bytes() + left_bytes, False

    def free_disk(self) -> None:
        self.disk.capacity_bytes = self.world.scenario.disk_bytes

    def break_sync(self) -> None:
        """From now on every fdatasync of this life fails, and what it should have written is gone."""
        if self.up:
            self.world.trace(f"{self.name} gets I/O errors")
            self.excused, self.is_sound = True, False
            self.disk.fail_sync = lambda path: True

    def slow_disk(self, seconds: float) -> None:
        """Every fdatasync takes so much longer."""
        self.world.trace(f"{self.name}: fdatasync takes {seconds} s more")
        self.sync_s = seconds

    def fast_disk(self) -> None:
        self.sync_s = 0.0

    # ---------------------------------------------------------------- clients
    def call(self, op: str, args: dict[str, Any], done: Done) -> None:
        """Sends one request of a client. `done(None)`: the connection broke, and the outcome is unknown."""
        self.calls.call(op, args, done)

"""A simulated cluster that has a leader and has reached feature level 14."""

from lastgood_server.chaos.sim.cluster.node import SimNode
from lastgood_server.chaos.sim.cluster.world import World


class StartedCluster:
    def __init__(self, world: World) -> None:
        self.world = world
        world.start()
        self.until(lambda: world.leader is not None and world.leader.machine.registry.level >= 14)
        world.run(0.5)

    @property
    def followers(self) -> list[SimNode]:
        return [node for node in self.world.nodes.values() if node is not self.world.leader]

    def until(self, is_done) -> None:
        stop_s = self.world.time_s + 60
        while not is_done():
            assert self.world.time_s < stop_s and not self.world.violations, self.world.violations
            self.world.run(0.02)

"""The simulation detects violations of Raft's election invariants.

These tests violate each invariant directly, because planted bugs trigger other checks first.
"""

from types import SimpleNamespace

from lastgood_server.chaos.sim.cluster.promises import Promises
from lastgood_server.chaos.sim.cluster.roster import Roster
from lastgood_server.node.log.members import Configuration


class Place:
    """Nodes that say what a test lets them say."""

    def __init__(self):
        self.found = []
        self.checker = SimpleNamespace(
            bad=lambda rule, text: self.found.append(rule), rotten=set(), lost=set(), world=None, applied_at={}
        )
        self.checker.roster = Roster(self.checker)
        self.promises = Promises(self.checker)

    def node(self, name, *terms):
        """A node whose log has entries of these terms, from index 1 on."""
        io = SimpleNamespace(send=lambda *sent: None, send_to_all=lambda *sent: None)
        core = SimpleNamespace(io=io, on_role_change=lambda: None, tick=None)
        journal = SimpleNamespace(
            last_index=len(terms), term_at=dict(enumerate(terms, 1)).get, append=None, first_index=1, durable_lsn=99
        )
        journal.lsn_of = lambda index: index
        node = SimpleNamespace(
            name=name, leads=False, up=True, journal=journal, replica=SimpleNamespace(core=core, term=0),
            runtime=SimpleNamespace(identity=SimpleNamespace(incarnation=name)),
            storage=SimpleNamespace(journal=journal, stored=SimpleNamespace(base=None)),
        )  # fmt: skip
        self.promises.watch(node)
        return node

    def lead(self, node, term):
        node.leads, node.replica.term = True, term
        node.replica.core.on_role_change()


def test_two_leaders_in_one_term_are_detected():
    place = Place()
    first, second = place.node("a", 1), place.node("b", 1)
    place.lead(first, 3)
    place.lead(first, 3)
    assert not place.found
    place.lead(second, 3)
    assert place.found == ["1 one leader"]


def test_two_votes_in_one_term_are_detected():
    place = Place()
    send = place.node("a", 1).replica.core.io.send
    for term, to in ((2, "b"), (2, "b"), (3, "c")):
        send(to, 1, {"type": "response_vote", "term": term})
    assert not place.found
    send("b", 1, {"type": "response_vote", "term": 3})
    assert place.found == ["1 one vote"]


def test_append_in_another_leaders_term_is_detected():
    place = Place()
    deposed, leader = place.node("a", 1), place.node("b", 1)
    place.lead(deposed, 2)
    place.lead(leader, 3)
    deposed.leads, deposed.replica.term = False, 3
    deposed.replica.core.io.send("c", 1, {"type": "append_entries", "term": 2})  # it had waited for the disk
    leader.replica.core.io.send_to_all([], {"type": "append_entries", "term": 3})
    assert not place.found
    deposed.replica.core.io.send_to_all([], {"type": "append_entries", "term": 3})
    assert place.found == ["1 one leader"]


def test_leader_missing_applied_entry_is_detected():
    for log, held in (((1,), 3), ((1, 2), 3), ((1, 1), 3), ((1,), 1)):
        place = Place()
        node = place.node("a", 1, 1)
        node.replica.term = 2
        place.checker.world = SimpleNamespace(nodes={"a": node})
        place.checker.roster.committed = Configuration.initial({"a": "a"})
        assert place.promises.applied_first(node, 2, 1, b"\0", 1) and not place.found
        place.lead(place.node("b", *log), held)
        assert place.found == (["1 one log"] if log != (1, 1) and held == 3 else [])

"""Members of the cluster: one value, replaced as a whole by a `Configure` entry (docs/format.md, "Command")."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

MEMBERS_MAX = 31


class MemberRecord(msgspec.Struct, array_like=True, frozen=True):
    """One member. `incarnation` is empty until its data folder has said hello; a learner neither votes nor counts.

    `since` is the number of the configuration that added or updated it, else 0. The addresses are `raft` and
    `bulk` as host:port and `http` as a URL; empty means unknown. While `since` is 0, each node's own config file takes
    precedence over them. Otherwise they take precedence over any file.
    """

    id: str
    incarnation: str
    raft: str = ""
    bulk: str = ""
    http: str = ""
    voter: bool = True
    since: int = 0


class Configuration(msgspec.Struct, array_like=True, frozen=True):
    """Members in order of id. `number` counts the configurations of a cluster: 0 is that of its first entry."""

    number: int
    members: tuple[MemberRecord, ...]

    @classmethod
    def initial(cls, incarnations: Mapping[str, str]) -> Configuration:
        """Makes the configuration of the cluster's first command. All members vote."""
        return cls(0, tuple(MemberRecord(name, incarnation) for name, incarnation in sorted(incarnations.items())))

    def find(self, member_id: str) -> MemberRecord | None:
        """The member of that id."""
        for member in self.members:
            if member.id == member_id:
                return member
        return None

    def records(self, member_id: str, incarnation: str | None) -> bool:
        """True if that member is there, with this data folder."""
        member = self.find(member_id)
        return member is not None and member.incarnation == incarnation

    @property
    def voters(self) -> frozenset[str]:
        return frozenset(member.id for member in self.members if member.voter)

    @property
    def incarnations(self) -> dict[str, str]:
        """Incarnation of each member; empty where none is recorded yet."""
        return {member.id: member.incarnation for member in self.members}

    @property
    def joining(self) -> MemberRecord | None:
        """The learner; there is one at a time."""
        for member in self.members:
            if not member.voter:
                return member
        return None

    def with_member(self, member: MemberRecord) -> Configuration:
        """The next configuration, with `member` in it, in place of one of the same id."""
        others = [known for known in self.members if known.id != member.id]
        return Configuration(self.number + 1, tuple(sorted([*others, member], key=lambda known: known.id)))

    def without(self, member_id: str) -> Configuration:
        """The next configuration, without that member."""
        return Configuration(self.number + 1, tuple(known for known in self.members if known.id != member_id))

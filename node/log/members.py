"""Defines the cluster's membership, which a `Configure` entry replaces as a whole (format.md, "Command")."""

from collections.abc import Mapping

import msgspec

MEMBERS_MAX = 31


class MemberRecord(msgspec.Struct, array_like=True, frozen=True):
    """One member of the cluster. A member that is not a `voter` is a learner, and does not count towards the quorum.

    `incarnation` is the random ID of its data directory, and is empty until the member has connected. `raft` and `bulk`
    (for snapshot transfers) are host:port addresses and `http` is a URL. An empty address is unknown.

    `since` is the number of the configuration that added or updated the member. While it is 0, the addresses in each
    node's configuration file take precedence. Otherwise, the addresses in this record do.
    """

    id: str
    incarnation: str
    raft: str = ""
    bulk: str = ""
    http: str = ""
    voter: bool = True
    since: int = 0


class Configuration(msgspec.Struct, array_like=True, frozen=True):
    """The members of a cluster, sorted by ID. `number` starts at 0 and increases with each membership change."""

    number: int
    members: tuple[MemberRecord, ...]

    @classmethod
    def initial(cls, incarnations: Mapping[str, str]) -> Configuration:
        """Returns the configuration of a new cluster, in which all members vote."""
        return cls(0, tuple(MemberRecord(name, incarnation) for name, incarnation in sorted(incarnations.items())))

    def find(self, member_id: str) -> MemberRecord | None:
        for member in self.members:
            if member.id == member_id:
                return member
        return None

    def has_incarnation(self, member_id: str, incarnation: str | None) -> bool:
        """Returns whether the member exists and has this incarnation."""
        member = self.find(member_id)
        return member is not None and member.incarnation == incarnation

    @property
    def voters(self) -> frozenset[str]:
        return frozenset(member.id for member in self.members if member.voter)

    @property
    def incarnations(self) -> dict[str, str]:
        """The incarnation of each member, or an empty string if none is recorded yet."""
        return {member.id: member.incarnation for member in self.members}

    @property
    def joining(self) -> MemberRecord | None:
        """The learner, if there is one. Only one member can join at a time."""
        for member in self.members:
            if not member.voter:
                return member
        return None

    def with_member(self, member: MemberRecord) -> Configuration:
        """Returns the next configuration, which adds `member` or replaces the member with the same ID."""
        other_members = [record for record in self.members if record.id != member.id]
        return Configuration(self.number + 1, tuple(sorted([*other_members, member], key=lambda record: record.id)))

    def without(self, member_id: str) -> Configuration:
        """Returns the next configuration, which omits the member."""
        return Configuration(self.number + 1, tuple(record for record in self.members if record.id != member_id))

"""`lastgood members` and `lastgood leader`: lists and changes the members of the cluster and its leader."""

from __future__ import annotations

import asyncio
import re
import time
from typing import Final

import click

import lastgood
from lastgood.connection.calls import if_there
from lastgood_server.cluster.config import ID
from lastgood_server.tools.cli.client import Client, Failure, client_options
from lastgood_server.tools.cli.refs import Duration, Word, when

LOOK_S: Final = 0.1

MEMBER: Final = Word("id", when(ID.match), "is not an id: letters, digits, . _ -, at most 64")
# The node checks them more strictly.
_ADDRESS: Final = when(re.compile(r"[^/\s]+:[0-9]{1,5}").fullmatch)
HOST_PORT: Final = Word("HOST:PORT", _ADDRESS, "is no HOST:PORT, such as 10.0.0.4:7811")
URL: Final = Word("URL", when(re.compile(r"https?://[^/\s]+/?").fullmatch), "is no URL, such as https://10.0.0.4:7801")


@click.group(epilog="\b\nExample:\n  lastgood members list")
def members() -> None:
    """Members of the cluster: list, add, update, remove. One change at a time."""


@members.command("list", epilog="\b\nExample:\n  lastgood members list --json")
@client_options
def list_(client: Client) -> None:
    """List the members with role, state and addresses."""
    nodes = client.run(lambda store: store.cluster()).nodes
    client.out.document(nodes, lambda: client.out.show(nodes, "member=id role state http raft bulk"))


@members.command("show", epilog="\b\nExample:\n  lastgood members show n4 --json | jq -r .role")
@click.argument("member_id", metavar="ID", type=MEMBER)
@client_options
def show_member(client: Client, member_id: str) -> None:
    """Show one member: whether it votes yet, and its addresses."""
    member = client.run(lambda store: store.member(member_id))
    client.out.document(member, lambda: client.out.show(member, "member=id role incarnation http raft bulk"))


@members.command(
    epilog="\b\nExample:\n  lastgood members add n4 --raft 10.0.0.4:7811 --bulk 10.0.0.4:7821 --http http://10.0.0.4:7801"
    "\n  lastgood node --config n4.toml          # on the new machine, with an empty data directory"
)
@click.argument("member_id", metavar="ID", type=MEMBER)
@click.option(
    "--raft",
    required=True,
    metavar="HOST:PORT",
    type=HOST_PORT,
    help="Where the other members reach its raft listener.",
)
@click.option("--bulk", required=True, metavar="HOST:PORT", type=HOST_PORT, help="Where they reach its bulk listener.")
@click.option("--http", required=True, metavar="URL", type=URL, help="Where its API is.")
@click.option("--wait", "wait_s", type=Duration(), default=0.0, help="How long to wait until it is a voter.")
@client_options
def add(client: Client, member_id: str, raft: str, bulk: str, http: str, wait_s: float) -> None:
    """Add a member. Once its node runs it gets the data by a transfer, and then votes.

    To replace a node that lost its disk, remove the member first, then add it again with an empty data directory.
    """

    async def work(store: lastgood.Store) -> tuple[lastgood.Member, bool]:
        member = await store.add_member(member_id, raft=raft, bulk=bulk, http=http)
        already = member.role == "voter"
        deadline = time.monotonic() + wait_s
        while member.role == "learner" and time.monotonic() < deadline:
            await asyncio.sleep(LOOK_S)
            found = await if_there(store.member(member_id))
            if found is None:
                raise Failure(f"{member_id} was removed before it became a voter", code="not_found")
            member = found
        return member, already

    member, already = client.run(work)

    if wait_s and member.role != "voter":
        text = f"{member.id} is added, but no voter yet after {wait_s:g} s; `lastgood status` shows how far it is"
        raise Failure(text, code="not_yet")
    state = "is a learner and catches up; it becomes a voter by itself"
    if already:
        state = "is a voter already; if it has lost its disk, remove it first"
    elif member.role == "voter":
        state = "is a voter"
    elif member.incarnation is None:
        state = "is added as a learner; start its node, then it joins"
    client.out.line(member, f"{member.id} {state}")


@members.command(
    epilog="\b\nExample:\n  lastgood members update n4 --raft 10.0.1.4:7811 --bulk 10.0.1.4:7821 --http http://10.0.1.4:7801"
)
@click.argument("member_id", metavar="ID", type=MEMBER)
@click.option("--raft", metavar="HOST:PORT", type=HOST_PORT, help="Where the other members reach its raft listener.")
@click.option("--bulk", metavar="HOST:PORT", type=HOST_PORT, help="Where they reach its bulk listener.")
@click.option("--http", metavar="URL", type=URL, help="Where its API is.")
@client_options
def update(client: Client, member_id: str, raft: str | None, bulk: str | None, http: str | None) -> None:
    """Give a member other addresses. It keeps its data, its vote, and the addresses that you don't name."""
    if raft is bulk is http is None:
        raise click.UsageError("name --raft, --bulk or --http")

    async def work(store: lastgood.Store) -> lastgood.Member:
        old = await store.member(member_id)
        return await store.update_member(member_id, raft=raft or old.raft, bulk=bulk or old.bulk, http=http or old.http)

    member = client.run(work)
    client.out.line(member, f"{member.id} is at {member.raft}, {member.bulk} and {member.http}")


@members.command(epilog="\b\nExample:\n  lastgood members remove n2")
@click.argument("member_id", metavar="ID", type=MEMBER)
@client_options
def remove(client: Client, member_id: str) -> None:
    """Remove a member, dead or alive. Its node stays idle until you stop it."""
    client.run(lambda store: store.remove_member(member_id))
    client.out.line({"removed": member_id}, f"{member_id} is removed")


@click.group(epilog="\b\nExample:\n  lastgood leader show")
def leader() -> None:
    """Leader of the cluster: show, move."""


@leader.command(epilog="\b\nExample:\n  lastgood leader show --json")
@client_options
def show(client: Client) -> None:
    """Show who leads, and in which term."""
    cluster = client.run(lambda store: store.cluster())
    document = {"leader": cluster.leader, "term": cluster.term}
    client.out.document(document, lambda: client.out.show(cluster, "leader term"))


@leader.command(epilog="\b\nExample:\n  lastgood leader move n2")
@click.argument("member_id", metavar="[ID]", type=MEMBER, required=False)
@client_options
def move(client: Client, member_id: str | None) -> None:
    """Move the leadership to a member that has caught up: to ID, or to any. Writes pause for a few milliseconds."""
    done = client.run(lambda store: store.move_leader(member_id))
    client.out.document(done, lambda: client.out.show(done, "leader term"))

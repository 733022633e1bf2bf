"""`lastgood index`: creates, deletes and lists the indexes on fields of states."""

from collections.abc import Iterator

import click
import msgspec

import lastgood
from lastgood_server.cluster.sandbox.where import parse_field_path
from lastgood_server.tools.cli.client import Client, client_options
from lastgood_server.tools.cli.output import format_count, shell_quote, size_text, warn


@click.group(epilog="\b\nExample:\n  lastgood index create match: status region rating")
def index() -> None:
    """Index fields of states, so that listings can find and order them without a scan."""


@index.command(epilog="\b\nExample:\n  lastgood index create player: rating profile/email")
@click.argument("prefix")
@click.argument("fields", metavar="FIELD...", nargs=-1, required=True)
@client_options
def create(client: Client, prefix: str, fields: tuple[str, ...]) -> None:
    """Add fields to the index of the spaces with PREFIX. The nodes build it in the background."""

    async def create_and_describe(store: lastgood.Store) -> lastgood.IndexInfo:
        await store.create_index(prefix, *fields)
        return await _find_index(store, prefix)

    created = client.run(create_and_describe)

    def print_text() -> None:
        client.out.paragraph(f"the index of {prefix!r} has the fields {', '.join(created.fields)}")
        if not created.ready:
            client.out.suggest("to see the progress of its build:", f"lastgood index list {shell_quote(prefix)}")

    client.out.document(created, print_text)


@index.command(epilog="\b\nExample:\n  lastgood index delete player: rating")
@click.argument("prefix")
@click.argument("fields", metavar="[FIELD]...", nargs=-1)
@client_options
def delete(client: Client, prefix: str, fields: tuple[str, ...]) -> None:
    """Remove fields from the index of PREFIX, or the whole index. No state is changed."""

    async def delete_fields(store: lastgood.Store) -> list[str]:
        indexed_fields = (await _find_index(store, prefix)).fields
        paths = list(dict.fromkeys(parse_field_path(field).text for field in fields))
        for path in paths:
            if path not in indexed_fields:
                detail = f"the index of {prefix!r} has no field {path!r}, only {', '.join(indexed_fields)}"
                raise lastgood.NotFound(detail)
        await store.delete_index(prefix, *paths)
        return paths or indexed_fields

    removed_fields = client.run(delete_fields)
    text = f"{', '.join(removed_fields)} removed from the index" if fields else "deleted the index"
    client.out.document({"prefix": prefix, "removed": removed_fields}, lambda: client.out.say(f"{text} of {prefix!r}"))


@index.command("list", epilog="\b\nExample:\n  lastgood index list --json")
@click.argument("prefix", default="")
@client_options
def list_(client: Client, prefix: str) -> None:
    """List the indexes whose prefixes begin with PREFIX, with their size, memory and progress.

    These describe the node that responds. `lastgood status` shows the progress of every node.
    """
    indexes = client.run(lambda store: store.indexes(prefix))

    def print_text() -> None:
        if not indexes:
            client.out.say(f"there are no indexes{f' under {prefix!r}' if prefix else ''}")
            return
        rows = [msgspec.structs.asdict(listed) | {"state": _state_text(listed)} for listed in indexes]
        client.out.show(
            rows,
            "prefix fields spaces memory=memory_bytes state",
            prefix=shell_quote,
            fields=" ".join,
            memory_bytes=size_text,
        )
        for listed in indexes:
            if listed.error is not None:
                warn(f"the index of {listed.prefix!r} is unavailable: {listed.error}")

    client.out.document(indexes, print_text)


async def _find_index(store: lastgood.Store, prefix: str) -> lastgood.IndexInfo:
    for listed in await store.indexes(prefix):
        if listed.prefix == prefix:
            return listed
    raise lastgood.NotFound(f"there is no index of {prefix!r}; see `lastgood index list`")


def _state_text(listed: lastgood.IndexInfo) -> str:
    if listed.error is not None:
        return "failed"
    return "ready" if listed.ready else f"building ({int(100 * listed.progress)}%)"


def index_paragraphs(cluster: lastgood.ClusterStatus) -> Iterator[str]:
    """Describes each index for `lastgood status`, with the largest size and memory that any node reports."""
    for prefix in sorted({listed.prefix for node in cluster.nodes for listed in node.indexes}):
        by_node = {node.id: listed for node in cluster.nodes for listed in node.indexes if listed.prefix == prefix}
        spaces = format_count(max(listed.spaces for listed in by_node.values()), "space")
        memory = size_text(max(listed.memory_bytes for listed in by_node.values()))
        states = [f"{_state_text(listed)} on {node_id}" for node_id, listed in by_node.items() if not listed.ready]
        yield f"The index of {prefix!r} has {spaces} and uses {memory} per node: {', '.join(states) or 'ready'}."

"""`lastgood route …`: shows and changes which version of a service users get."""

from __future__ import annotations

import asyncio
import os
import shlex
import stat
import subprocess
from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import sha256
from typing import Final

import click

import lastgood
from lastgood.routes import nginx
from lastgood_server.tools.cli.client import Client, Failure, client_options, wrong_usage
from lastgood_server.tools.cli.output import Output, shell_word
from lastgood_server.tools.cli.refs import SIMPLE_NAME
from lastgood_server.wal.disk import RealDisk, install_file

PERCENT = click.FloatRange(0, 100)
AGAIN_S: Final = 5.0  # after a failed reload


@click.group(
    epilog="\b\nExample:\n  lastgood route start shop v1\n  lastgood route start shop v2 --percent 10\n  "
    "lastgood route weight shop 50\n  lastgood route promote shop"
)
def route() -> None:
    """Route a percentage of users to a new version of a service."""


@route.command("start", epilog="\b\nExample:\n  lastgood route start shop v2 --percent 10")
@click.argument("service", type=SIMPLE_NAME)
@click.argument("version", type=SIMPLE_NAME)
@click.option(
    "--percent",
    type=PERCENT,
    metavar="NUMBER",
    default=0,
    show_default=True,
    help="Percentage of users to route to this version.",
)
@click.option("--url", help="URL of this version for gateways, such as http://10.0.0.7:8080.")
@client_options
def start(client: Client, service: str, version: str, percent: float, url: str | None) -> None:
    """Start a new version. The first version of a service gets all users."""
    found = _change(client, lambda store: store.routes.start(service, version, percent, url=url))
    rules = found.rules
    if rules is None:
        return
    if version not in {rules.default, *(one.target for one in rules.cohorts), *(one.target for one in rules.weights)}:
        again = f"lastgood route start {service} {shell_word(version)} --percent 10"
        click.echo(f"{version} already exists but receives no traffic; run `{again}` to route users to it", err=True)


@route.command("weight", epilog="\b\nExample:\n  lastgood route weight shop 50")
@click.argument("service", type=SIMPLE_NAME)
@click.argument("percent", type=PERCENT, metavar="NUMBER")
@client_options
def weight(client: Client, service: str, percent: float) -> None:
    """Change the percentage of users on the new version."""
    _change(client, lambda store: store.routes.weight(service, percent))


@route.command("promote", epilog="\b\nExample:\n  lastgood route promote shop")
@click.argument("service", type=SIMPLE_NAME)
@client_options
def promote(client: Client, service: str) -> None:
    """Route all users to the new version."""
    _change(client, lambda store: store.routes.promote(service))


@route.command(
    "rollback", epilog="\b\nExample:\n  lastgood route rollback shop\n  lastgood route rollback game --spaces"
)
@click.argument("service", type=SIMPLE_NAME)
@click.option("--spaces", is_flag=True, help="Also roll the release's spaces back to their state before the release.")
@click.option("--reason", default="rolled back", help="With --spaces: reason to record in the events.")
@client_options
def rollback(client: Client, service: str, spaces: bool, reason: str) -> None:
    """Restore the routing rules of the previous version, even after a promotion.

    A release in progress is aborted, and its spaces are rolled back with the route. Use --spaces to roll back the
    spaces of a release that has already finished. The replaced state is kept as a snapshot.
    """
    if not spaces:
        _change(client, lambda store: store.routes.rollback(service))
        return
    done = client.run(lambda store: store.routes.take_back(service, reason), doing=f"rolling {service} back")
    writes = "" if done.writes is None else f", by {done.writes:,} change{'s' * (done.writes != 1)} in all"
    said = (
        f"all users are routed to {done.version}: {done.spaces:,} space{'s' * (done.spaces != 1)} rolled back{writes}"
    )
    if done.undo is not None:
        label = "undo" if client.out.terminal else "what was there"  # scripts look for the released wording
        said += f"; {label}: lastgood rollback {done.undo}"
    client.out.line(done, said)


@route.command("pause", epilog="\b\nExample:\n  lastgood route pause shop --reason 'Ann looks at the orders'")
@click.argument("service", type=SIMPLE_NAME)
@click.option("--reason", default="paused", help="Reason to show to other users and record in the event.")
@client_options
def pause(client: Client, service: str, reason: str) -> None:
    """Pause a release at its current percentage. Its check keeps running."""
    _change(client, lambda store: store.routes.pause(service, reason))


@route.command("resume", epilog="\b\nExample:\n  lastgood route resume shop")
@click.argument("service", type=SIMPLE_NAME)
@client_options
def resume(client: Client, service: str) -> None:
    """Resume a release that is paused or awaiting approval."""
    _change(client, lambda store: store.routes.resume(service))


@route.command("delete", epilog="\b\nExample:\n  lastgood route delete shop")
@click.argument("service", type=SIMPLE_NAME)
@client_options
def delete(client: Client, service: str) -> None:
    """Delete the route of a service."""
    client.run(lambda store: store.routes.delete(service))
    client.out.line({"deleted": service}, f"deleted the route of {service}")


@route.command("list", epilog="\b\nExample:\n  lastgood route list")
@client_options
def list_(client: Client) -> None:
    """List the routes of all services."""
    found = client.run(lambda store: store.routes.list())

    def human() -> None:
        rows = []
        for one in found:
            rules = one.rules
            shares = [] if rules is None else [f"{share.percent:g} % {share.target}" for share in rules.weights]
            everybody = None if rules is None else rules.default
            rows.append((one.service, everybody, ", ".join(shares) or None, _release_text(one.release)))
        client.out.table(["service", "everybody", "but", "release"], rows)

    client.out.document(found, human)


@route.command("show", epilog="\b\nExample:\n  lastgood route show shop")
@click.argument("service", type=SIMPLE_NAME)
@client_options
def show(client: Client, service: str) -> None:
    """Show which users get which version."""
    _change(client, lambda store: _known(store, service))


async def _known(store: lastgood.Store, service: str) -> lastgood.RouteState:
    found = await store.routes.get(service)
    if found.version is None:
        raise lastgood.NotFound(f"there is no route {service!r}")
    return found


def _change(client: Client, ask: Callable[[lastgood.Store], Awaitable[lastgood.RouteState]]) -> lastgood.RouteState:
    found = client.run(ask)
    client.out.document(found, lambda: _show(client.out, found))
    return found


def _show(out: Output, found: lastgood.RouteState) -> None:
    if out.terminal:
        out.say(f"{found.service} uses the routing rules of {found.version}")
    else:
        out.show(found, "service version index")
    if text := _release_text(found.release):
        out.say(f"release  {text}")
    rules = found.rules
    if rules is None:
        return
    rows = [(one.name, f"{one.match.attr} in {', '.join(one.match.among)}", one.target) for one in rules.cohorts]
    rows += [(one.name, f"{one.percent:g} %", one.target) for one in rules.weights]
    out.table(["rule", "users", "version"], [*rows, ("default", "all others" if rows else "all", rules.default)])


def _release_text(release: lastgood.ReleaseState | None) -> str | None:
    """Describes the state of a running release; None if it has ended."""
    if release is None or release.ended:
        return None
    then = f", then {', '.join(f'{one:g} %' for one in release.then)}" if release.then else ""
    paused = f"; {release.paused}" if release.paused else ""
    return f"{release.version} at {release.percent:g} %{then}{paused}"


@route.group("render", epilog="\b\nExample:\n  lastgood route render nginx shop --output shop.conf")
def render() -> None:
    """Generate configuration for another program from a route."""


@render.command(
    "nginx",
    epilog="\b\nExample:\n  lastgood route render nginx shop --user '$cookie_user' --attr group='$cookie_group'\n  "
    "lastgood route render nginx shop --output /etc/nginx/conf.d/shop.conf --watch --reload 'nginx -s reload'",
)
@click.argument("service", type=SIMPLE_NAME)
@click.option("--user", default="$cookie_user", show_default=True, help="NGINX variable that contains the user ID.")
@click.option(
    "--attr", "attrs", multiple=True, metavar="NAME=$VARIABLE", help="NGINX variable that contains a cohort attribute."
)
@click.option(
    "--output", "-o", type=click.Path(dir_okay=False), help="Replace this file instead of printing to stdout."
)
@click.option("--reload", "reload_", metavar="COMMAND", help="Command to run after the file changes.")
@click.option("--watch", is_flag=True, help="Keep running and regenerate the configuration when the route changes.")
@client_options
def render_nginx(
    client: Client,
    service: str,
    user: str,
    attrs: tuple[str, ...],
    output: str | None,
    reload_: str | None,
    watch: bool,
) -> None:
    """Generate NGINX configuration that routes each user to the same version as the SDK does.

    Include the file in the `http` block: it sets $SERVICE_version, and $SERVICE_url if the route has URLs.
    """
    if output is None and (watch or reload_ is not None):
        raise click.UsageError("--watch and --reload need --output")
    if output is not None and os.path.exists(output) and not os.path.isfile(output):
        raise click.UsageError(f"--output {output} is not a regular file; omit --output to print the route")
    with wrong_usage(ValueError, what="--reload: "):
        if reload_ is not None and not shlex.split(reload_):
            raise ValueError("the command is empty")
    pairs = [text.partition("=") for text in attrs]
    if wrong := [text for text, (_, equals, _) in zip(attrs, pairs, strict=True) if not equals]:
        raise click.UsageError(f"--attr {wrong[0]!r}, expected NAME=$VARIABLE")
    names = {name: variable for name, _, variable in pairs}

    async def follow(store: lastgood.Store) -> None:
        found = await store.route(service)
        while True:
            changed = asyncio.ensure_future(found.changed())
            try:
                text = nginx.render(found.rules, service, user=user, attrs=names, spaces=found.spaces or "")
            except ValueError as error:
                raise Failure(str(error)) from None
            failed = await asyncio.to_thread(_write, client, text, output, reload_)
            if not watch:
                if failed is not None:
                    raise Failure(failed)
                return
            if failed is not None:
                click.echo(f"{failed}; trying again", err=True)
            await asyncio.wait({changed}, timeout=None if failed is None else AGAIN_S)

    try:
        client.run(follow, doing=f"waiting for changes to route {service}; press Ctrl-C to stop" if watch else None)
    except KeyboardInterrupt:
        return


def _write(client: Client, text: str, output: str | None, reload_: str | None) -> str | None:
    """Writes the configuration, and reloads NGINX unless it already uses that. Returns why the reload has failed, if
    it has."""
    if output is None:
        client.out.document({"nginx": text}, lambda: click.echo(text, nl=False))
        return None
    path = os.path.abspath(output)
    if _read(path) != text:
        _replace(path, text)
        client.out.line({"written": path}, f"wrote {path}")
    if reload_ is None:
        return None
    # NGINX may run with another configuration than that in the file: a reload may have failed, or this command was
    # killed before it.
    folder, name = os.path.split(path)
    runs = os.path.join(folder, f".{name}.reloaded")
    mark = f"# {reload_!r} has taken over {name} with SHA-256 {sha256(text.encode()).hexdigest()}\n"
    if _read(runs) == mark:
        return None
    try:
        status = subprocess.run(shlex.split(reload_), check=False, stdin=subprocess.DEVNULL).returncode
    except OSError as error:
        return f"{reload_!r} can't be run: {error}"
    if status:
        return f"{reload_!r} exited with status {status}; {path} has the new route"
    install_file(RealDisk(), runs, mark.encode())
    return None


def _replace(path: str, text: str) -> None:
    """Replaces a file in one step. A link to it stays, and so do its owner and mode, by which NGINX reads it."""
    path = os.path.realpath(path)
    old = os.stat(path) if os.path.exists(path) else None
    install_file(RealDisk(), path, text.encode())
    if old is not None:
        with suppress(PermissionError):  # only root gives files away
            os.chown(path, old.st_uid, old.st_gid)
        os.chmod(path, stat.S_IMODE(old.st_mode))


def _read(path: str) -> str | None:
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read()
    except FileNotFoundError:
        return None

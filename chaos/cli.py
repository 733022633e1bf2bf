"""The `lastgood chaos` commands. `tools/cli/main.py` loads them by name."""

import json
import sys
from pathlib import Path

import click

from lastgood_server.chaos.capabilities import CAPABILITIES
from lastgood_server.chaos.machines.namespaces import NamespaceError, enter_namespaces, in_namespaces
from lastgood_server.chaos.report.page import render
from lastgood_server.chaos.report.reading import InvalidRunDirectory, read_run
from lastgood_server.chaos.run import NETWORK_NEEDS, Report, run_scenario
from lastgood_server.chaos.scenarios import SCENARIOS
from lastgood_server.chaos.scenarios.subjects import SUMMARIES_BY_SUBJECT
from lastgood_server.chaos.signals import exit_on_sigterm
from lastgood_server.chaos.verdict.titles import title_of
from lastgood_server.tools.cli.argument_types import Integer
from lastgood_server.tools.cli.client import EXIT_NO_RESPONSE, json_option
from lastgood_server.tools.cli.cluster.partition import heal, partition
from lastgood_server.tools.cli.output import status_printer, wrap_to_terminal

CHAOS_EXAMPLE = "\b\nExample:\n  lastgood chaos run partition-leader --seconds 20 --seed 7"
REPORT_EXAMPLE = "\b\nExample:\n  lastgood chaos run nemesis --result results/a && lastgood chaos report results/a"
EXIT_SKIPPED = 5
CONTEXT_SETTINGS = {"help_option_names": ["-h", "--help"]}


@click.group("chaos", epilog=CHAOS_EXAMPLE, context_settings=CONTEXT_SETTINGS)
def chaos() -> None:
    """Inject faults into a cluster and check its responses."""


chaos.add_command(partition)
chaos.add_command(heal)


@chaos.command("list", epilog="\b\nExample:\n  lastgood chaos list", context_settings=CONTEXT_SETTINGS)
@json_option
def list_scenarios(as_json: bool) -> None:
    """List the scenarios and their requirements."""
    needs = {
        name: [] if scenario.needs is None else sorted(NETWORK_NEEDS | scenario.needs)
        for name, scenario in SCENARIOS.items()
    }
    if as_json:
        rows = [
            {"name": scenario.name, "about": scenario.description, "needs": needs[name]}
            for name, scenario in SCENARIOS.items()
        ]
        click.echo(json.dumps(rows))
        return
    width = max(map(len, SCENARIOS))
    if sys.stdout.isatty():
        _print_by_subject(width)
        return
    requirement_groups = set(map(tuple, needs.values()))
    for group in sorted(requirement_groups, key=lambda group: (len(group), group)):
        click.echo(f"Needs {', '.join(group) or 'nothing'}:")
        for name in (name for name in SCENARIOS if tuple(needs[name]) == group):
            click.echo(f"  {name:{width}}  {SCENARIOS[name].description}")
    click.echo("\nOn most machines, these capabilities require root:")
    for name, description in CAPABILITIES.items():
        click.echo(f"  {name:{width}}  {description}")


def _print_by_subject(name_width: int) -> None:
    for subject, summaries in SUMMARIES_BY_SUBJECT.items():
        click.secho(subject, bold=True)
        for name, summary in summaries.items():
            mark = " " if SCENARIOS[name].needs is None else "*"
            click.echo(f"  {name:{name_width}} {mark} {summary}")
        click.echo()
    click.echo("* Needs root on most machines. --json lists the requirements.")
    click.echo("Run a scenario with `lastgood chaos run NAME`.")


@chaos.command("run", epilog=CHAOS_EXAMPLE, context_settings=CONTEXT_SETTINGS)
@click.argument("scenario", metavar="SCENARIO", type=click.Choice(sorted(SCENARIOS)))
@click.option(
    "--seconds",
    type=click.FloatRange(1, 86_400),
    metavar="NUMBER",
    help="Duration of the faults.  [default: 20 for most scenarios]",
)
@click.option("--seed", type=Integer(0), default=1, show_default=True, help="Seed of the random choices.")
@click.option("--nodes", type=Integer(3, 9), default=3, show_default=True, help="Number of nodes.")
@click.option(
    "--result",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for the history, timeline and logs.  [default: results/nemesis-SEED for nemesis, else none]",
)
@click.option("--plant", hidden=True, help="Inject a bug from chaos/planted.py to test the checks.")
@json_option
def run(
    scenario: str, seconds: float | None, seed: int, nodes: int, result: Path | None, plant: str | None, as_json: bool
) -> None:
    """Run a fault scenario on a temporary local cluster.

    `lastgood chaos list` shows the scenarios. Those that use proxies run without root. Those that use namespaces, such
    as nemesis, power cuts and packet loss, usually need root and report what is missing.

    Prints each fault and a verdict. Exits with 0 if all checks pass, 1 if a check fails, 3 if the cluster does not
    start, and 5 if this machine cannot run the scenario.
    """
    definition = SCENARIOS[scenario]
    if definition.needs is not None and not in_namespaces():
        try:
            enter_namespaces([sys.executable, "-Pm", "lastgood_server.chaos.cli", *sys.argv[sys.argv.index("run") :]])
        except NamespaceError as error:
            click.echo(f"skipped: {scenario} needs separate namespaces: {error}", err=True)
            raise SystemExit(EXIT_SKIPPED) from error
    if result is None and definition.rolling:  # a scenario that is checked in pieces always saves its results
        result = Path("results") / f"{scenario}-{seed}"
    exit_on_sigterm()
    report = run_scenario(
        definition,
        seconds=definition.seconds if seconds is None else seconds,
        seed=seed,
        nodes=nodes,
        out=status_printer(as_json=as_json),
        result=result,
        plant=plant,
    )
    if as_json:
        click.echo(json.dumps(report.as_document()))
    else:
        for line in verdict_lines(report):
            click.echo(_wrap_for_terminal(line))
    if report.holds:
        raise SystemExit(0)
    if report.start_error:
        raise SystemExit(EXIT_NO_RESPONSE)
    raise SystemExit(EXIT_SKIPPED if report.skipped else 1)


@chaos.command("report", epilog=REPORT_EXAMPLE, context_settings=CONTEXT_SETTINGS)
@click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option(
    "-o",
    "--output",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Output file.  [default: FOLDER/report.html]",
)
@json_option
def report(folder: Path, output: Path | None, as_json: bool) -> None:
    """Render the results of a run in FOLDER as an HTML page.

    The page shows faults, leadership, replication lag, throughput and latency over time, with the verdict and the
    command that reproduces the run.
    """
    output_path = output or folder / "report.html"
    try:
        page = render(read_run(folder))
    except InvalidRunDirectory as error:
        click.echo(f"error: {error}", err=True)
        raise SystemExit(2) from error
    output_path.write_text(page, encoding="utf-8")
    click.echo(json.dumps({"report": str(output_path), "bytes": len(page.encode())}) if as_json else str(output_path))


def _wrap_for_terminal(line: str) -> str:
    """Wraps a passed check or a note on a terminal. Failures may quote logs, whose lines must stay intact."""
    for marker in ("ok    ", "      "):
        if sys.stdout.isatty() and line.startswith(marker):
            return marker + "\n".join(wrap_to_terminal(line.removeprefix(marker), " " * len(marker))).lstrip()
    return line


def verdict_lines(report: Report) -> list[str]:
    """Formats the findings, the notes and the verdict that are printed at the end of a run."""
    if report.skipped:
        return [f"skipped: {report.scenario} cannot run on this machine: {report.skipped}"]
    if report.start_error:
        return [
            f"error: nothing was tested, because the cluster did not start: {report.start_error}",
            f"its files are in {report.folder}",
        ]
    lines = [""]
    lines += [
        f"{'ok  ' if finding.holds else 'FAIL'}  {title_of(finding.name)}: {finding.detail}"
        for finding in report.findings
    ]
    lines += [f"      {title_of(name)}: {text}" for name, text in report.notes.items()]
    verdict = "HOLDS" if report.holds else "DOES NOT HOLD"
    lines.append(f"{verdict}: {report.scenario} --seed {report.seed}, {report.seconds:.1f} s")
    lines += [f"skipped on this machine: {name}: {reason}" for name, reason in report.missing.items()]
    if report.result is not None:
        lines.append(f"history and timeline are in {report.result}")
    if report.folder is not None:
        lines.append(f"history and logs are in {report.folder}")
    return lines


if __name__ == "__main__":  # `run` executes this module again inside the new namespaces
    chaos(prog_name="lastgood chaos")

"""`python -m benchmarks [NAME …]`: runs benchmarks one after the other; `… rooms` the main job beside etcd,
`… transfer` those of transfers, `… hotupdate` those of hot updates, `… memento` those of mementos, `… spaces` those of
very many spaces, `… service` the same on three nodes, `… soak` an hour under load, `… repair` repairs, `… steady`
rooms that come and go, `… past` reads of old changes, `… backups` backups of many rooms, `… history_copy` the copy
of an archive to a new member, `… batches` batch saves and listings, `… live_rollback` a rollback of busy rooms,
`… cluster_save` saves of a whole cluster, `… incident` the repair of 10,000 live rooms, `… memory` the memory
of a node, `… disk_writes` the bytes that it writes per save, `… indexes` indexes beside PostgreSQL,
`… sessions` a session store, `… locks` locks beside etcd."""

import sys
from importlib import import_module

from benchmarks.harness import Report, machine, options

# Both tables map the name of a benchmark to its module.
SUITES = {
    "writes": "benchmarks.states.writes",
    "snapshots": "benchmarks.rollbacks.snapshots",
    "arena": "benchmarks.extensions.arena",
    "rollback": "benchmarks.rollbacks.rollback",
    "mending": "benchmarks.rollbacks.mending",
    "saves": "benchmarks.states.saves",
    "archive": "benchmarks.history.archive",
    "sqlite": "benchmarks.extensions.sqlite",
    "routes": "benchmarks.extensions.routes",
    "files": "benchmarks.states.files",
    "growth": "benchmarks.scale.growth",
    "nodes": "benchmarks.cluster.nodes",
    "fleet": "benchmarks.extensions.fleet",
    "idle": "benchmarks.cluster.idle",
    "join": "benchmarks.cluster.join",
    "keys": "benchmarks.extensions.keys",
    "security": "benchmarks.cluster.security",
    "overload": "benchmarks.cluster.overload",
    "parts": "benchmarks.cluster.parts",
    "etcd": "benchmarks.states.etcd",
}
ASKED_FOR = {
    "live_rollback": "benchmarks.rollbacks.live_rollback",
    "rooms": "benchmarks.states.rooms",
    "batches": "benchmarks.states.batches",
    "indexes": "benchmarks.states.indexes",
    "locks": "benchmarks.states.locks",
    "past": "benchmarks.history.past",
    "archive_sizes": "benchmarks.history.archive_sizes",
    "history_copy": "benchmarks.history.history_copy",
    "backups": "benchmarks.cluster.backups",
    "cluster_save": "benchmarks.cluster.saves",
    "repair": "benchmarks.rollbacks.repair",
    "incident": "benchmarks.rollbacks.incident",
    "transfer": "benchmarks.transfer",
    "disk_writes": "benchmarks.scale.disk_writes",
    "hotupdate": "benchmarks.extensions.hotupdate",
    "memento": "benchmarks.states.memento",
    "memory": "benchmarks.scale.memory",
    "service": "benchmarks.scale.service",
    "sessions": "benchmarks.scale.sessions",
    "soak": "benchmarks.scale.soak",
    "spaces": "benchmarks.scale.spaces",
    "steady": "benchmarks.scale.steady",
}  # alone, with options of their own


def main() -> int:
    if sys.argv[1:2] and sys.argv[1] in ASKED_FOR:
        found: int = import_module(ASKED_FOR[sys.argv[1]]).main(sys.argv[2:])
        return found
    parser = options("", "Figures of this machine.", "benchmarks.json")
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(SUITES)}; default: all")
    parser.add_argument("--seconds", type=float, default=3.0, help="for each measure (default 3)")
    parser.add_argument("--full", action="store_true", help="spaces of 1 GiB instead of 128 MiB")
    given = parser.parse_args()
    unknown = [name for name in given.names if name not in SUITES]
    if unknown:
        parser.error(f"there is no {', '.join(unknown)}; choose from {', '.join(SUITES)}")
    report = Report(seconds=given.seconds, runs=given.runs)
    machine(report)
    for name in given.names or SUITES:
        report.note(name)
        import_module(SUITES[name]).run(report, given.folder, full=given.full)
        report.save(given.results)  # Ctrl-C must not lose the results so far
    return 0


if __name__ == "__main__":
    sys.exit(main())

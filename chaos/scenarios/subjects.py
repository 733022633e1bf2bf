"""The scenarios by subject, with a sentence for each, as `lastgood chaos list` shows them on a terminal.

`Scenario.description` is a released part of the JSON and piped output, so it keeps its shorter wording.
"""

from typing import Final

SUMMARIES_BY_SUBJECT: Final[dict[str, dict[str, str]]] = {
    "Network partitions": {
        "partition-leader": "Isolates the leader, so that another is elected.",
        "partition-follower": "Isolates a follower, which must then catch up.",
        "one-way": "Blocks a node's traffic in only one direction.",
        "flapping": "Cuts and heals links rapidly, and resets connections.",
        "net-isolate-leader": "Drops all packets between the leader and its peers.",
        "net-isolate-minority": "Drops all packets between a minority and the rest.",
        "net-one-way-in": "Lets a node send, but not receive.",
        "net-one-way-out": "Lets a node receive, but not send.",
        "abandoned-writes": "Lets writes fail in a partition, and then heals it.",
        "chain": "Lets each node reach only its neighbours in a line.",
        "ring": "Lets each node see a different majority.",
        "net-flapping": "Disconnects and reconnects a node every 200 ms.",
        "net-resets": "Resets the TCP connections between nodes.",
    },
    "Snapshot transfers": {
        "transfer-cut": "Interrupts a transfer at 10%, 50% and 90%.",
        "transfer-partition": "Blocks a transfer in one direction for 30 s.",
        "transfer-power-cut": "Cuts the power of a node that receives a transfer.",
        "lag": "Isolates a node until it needs a transfer.",
    },
    "Slow and unreliable links": {
        "delay": "Delays packets by 50 ± 20 ms on every link.",
        "lossy": "Drops 10% of all packets.",
        "duplicate-reorder": "Duplicates and reorders packets.",
        "slow-link": "Limits the links of a node to 1 Mbit/s.",
    },
    "Crashes and restarts": {
        "kill-leader": "Kills the leader and restarts it.",
        "kill-storm": "Kills nodes again while they are starting.",
        "kill-all": "Kills all nodes at once.",
        "net-kill": "Kills a minority of the nodes and restarts them.",
        "net-kill-storm": "Runs kill-storm with a network namespace per node.",
        "net-kill-all": "Runs kill-all with a network namespace per node.",
        "retire": "Shuts a minority down gracefully and restarts it.",
        "move-leader": "Transfers the leadership to random nodes.",
    },
    "Pauses and clocks": {
        "pause-leader": "Pauses the leader for longer than an election.",
        "net-stop": "Pauses a minority of the nodes with SIGSTOP.",
        "freeze": "Freezes a minority through their control groups.",
        "cpu-quota": "Limits a node to 10% of a CPU.",
        "clock": "Gives each wall clock a wrong time and speed.",
    },
    "Power cuts": {
        "power-cut-one": "Cuts the power of a minority, losing unsynced data.",
        "power-cut-all": "Cuts the power of all nodes, losing unsynced data.",
        "power-storm": "Cuts the power of a minority again during recovery.",
        "power-storm-all": "Cuts the power of all nodes again during recovery.",
    },
    "Disk faults": {
        "disk-full": "Fills the disks of a minority.",
        "disk-full-leader": "Fills the leader's disk.",
        "disk-full-all": "Fills all disks.",
        "disk-freeze": "Makes disk writes and syncs hang.",
        "disk-readonly": "Makes a node's disk read-only.",
        "fsync-error": "Makes every sync of a node fail with an I/O error.",
        "slow-disk": "Makes every sync of a minority take 50 ms longer.",
        "rot": "Flips bits in the pages of a stopped node.",
    },
    "Combined faults": {
        "mixed": "Mixes kills, pauses, partitions and slow links.",
        "locks": "Kills and cuts off lock holders and leaders.",
        "nemesis": "Injects all kinds of faults at random, two at a time.",
        "game-day": "Runs a game through faults, backups and bad deploys.",
        "game-day-short": "Runs a game through kills, a full disk and a recovery.",
        "cloud": "Adds latency and a memory limit to game-day-short.",
        "calm": "Injects no faults, for comparison.",
    },
}

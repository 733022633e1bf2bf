"""The demo's step about storage: incremental and full snapshots, a before-image, and a read from a follower."""

from typing import Final

import msgspec

from lastgood import Snapshot
from lastgood_server.chaos.demo.stage import DemoStage, StepResult
from lastgood_server.chaos.demo.steps import PAGE
from lastgood_server.tools.cli.snapshots.kinds import describe_kind, index_snapshots

SPACE: Final = "world"
PAGE_COUNT: Final = 100
REWRITTEN_PAGE_COUNT: Final = 20
DIRTY_RATIO: Final = 0.15
VERSIONS_PER_BASELINE: Final = 5
OLD_BYTES: Final = b"door=shut"
NEW_BYTES: Final = b"door=open"
ROW: Final = "  {:<2}  {:<18}  {}"


async def show_snapshots(stage: DemoStage, step: StepResult) -> None:
    """Causes one snapshot for each rule of the policy, and reads the results through a follower."""
    stage.note(
        f"The game's map is set to take a full snapshot when {DIRTY_RATIO:.0%} of its pages have changed, "
        f"or after {VERSIONS_PER_BASELINE} versions."
    )
    policy = {"baseline": "full", "dirty_ratio": DIRTY_RATIO, "lvc_delta": VERSIONS_PER_BASELINE}
    world = await stage.store.space(SPACE, create=True, policy=policy)
    load = await world.write(0, OLD_BYTES.ljust(PAGE_COUNT * PAGE, b"."))
    small_write = await world.write(0, NEW_BYTES)
    requested = await world.snapshot()
    large_write = await world.write(0, b"~" * (REWRITTEN_PAGE_COUNT * PAGE))
    for turn in range(VERSIONS_PER_BASELINE):
        last_write = await world.write(0, f"turn={turn}".encode())
    causes = {
        load.lvc: "loading the map",
        small_write.lvc: "1 small write",
        large_write.lvc: f"rewriting {REWRITTEN_PAGE_COUNT} pages",
        last_write.lvc: f"{VERSIONS_PER_BASELINE} small writes",
    }

    follower = (await stage.drill.followers())[0]
    snapshots = msgspec.convert(await stage.get(follower, f"/v1/spaces/{SPACE}/snapshots"), list[Snapshot])
    stage.note(ROW.format("ID", "AFTER", "KIND"))
    for snapshot in reversed(snapshots):
        cause = causes.get(snapshot.lvc, f"version {snapshot.lvc}")
        stage.note(ROW.format(snapshot.id, cause, describe_kind(snapshot, index_snapshots(snapshots))))
    taken = {snapshot.lvc: (snapshot.kind, snapshot.reason, snapshot.dirty_pages) for snapshot in snapshots}
    step.add_check(
        "a small write gives an incremental snapshot of one page",
        taken.get(small_write.lvc) == ("incremental", "requested", 1),
    )
    step.add_check(
        "the dirty ratio and then the version counter each cause a full one",
        taken.keys() == causes.keys()
        and taken[large_write.lvc] == ("full", "dirty_ratio", PAGE_COUNT)
        and taken[last_write.lvc] == ("full", "lvc_delta", PAGE_COUNT),
    )

    [record] = [record async for record in world.wal(from_lvc=small_write.lvc, limit=1)]
    before_image = record.before or b""
    stage.note("The write-ahead log keeps the before-image of each write:")
    stage.note(f'  version {record.lvc} wrote "{NEW_BYTES.decode()}" over "{before_image.decode()}"')
    step.add_check("the before-image has the bytes that the write replaced", before_image == OLD_BYTES)

    # The demo sends this request itself, because curl may not be installed.
    path = f"/v1/spaces/{SPACE}/snapshots/{requested.id}/data?length={len(NEW_BYTES)}"
    stage.note(f"Any node serves snapshots over HTTP, such as the follower {follower}:")
    stage.show_command("curl", stage.cluster.node(follower).http + path)
    content = await stage.get_bytes(follower, path)
    stage.note(f"  {content.decode()}")
    step.add_check("the snapshot still has the bytes that were overwritten later", content == NEW_BYTES)

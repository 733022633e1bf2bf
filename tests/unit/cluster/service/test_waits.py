"""Long polls are woken in batches, and only by changes that match them."""

import asyncio
from types import SimpleNamespace

from lastgood_server.cluster.answer import Answer
from lastgood_server.cluster.service.reading.waits import RESPONSES_PER_TICK, LongPolls, WatchTarget


class Book:
    """Names with the number of their last change."""

    def __init__(self) -> None:
        self.changes: dict[str, int] = {}
        self.made = 0
        barrier = SimpleNamespace(run=lambda consistency, work, reply: work())
        self.waits = LongPolls(barrier, "names", self.has_changed, self.answer)

    def below(self, question: WatchTarget) -> dict[str, int]:
        return {
            name: index
            for name, index in self.changes.items()
            if (name == question.name_or_prefix if question.exact else name.startswith(question.name_or_prefix))
        }

    def has_changed(self, question: WatchTarget, index: int) -> bool:
        return any(changed > index for changed in self.below(question).values())

    def answer(self, question: WatchTarget, index: int) -> Answer:
        self.made += 1
        return Answer(200, sorted(name for name, changed in self.below(question).items() if changed > index))

    def change(self, *names: str) -> None:
        self.changes.update(dict.fromkeys(names, max(self.changes.values(), default=0) + 1))
        self.waits.notify_changed(names)

    def ask(self, text: str, *, exact: bool = False, index: int = 0, wait: str = "1m") -> asyncio.Future[Answer]:
        answered: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self.waits.wait(WatchTarget(text, exact), index, wait, "stale", answered.set_result)
        return answered


async def settled() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


async def test_waiter_is_woken_only_by_a_matching_change() -> None:
    book = Book()
    asked = {"a": book.ask("a", exact=True), "a/": book.ask("a/"), "": book.ask(""), "b": book.ask("b")}
    book.change("a/x")
    await settled()
    assert [text for text, answer in asked.items() if answer.done()] == ["a/", ""]
    book.change("a")
    await settled()
    assert asked["a"].result().body == ["a"] and not asked["b"].done()
    assert (await book.ask("a", index=1)).body == ["a"], "what changed before is told at once"
    assert (await book.ask("a", index=2, wait="1ms")).body == []
    book.waits.notify_changed(None)
    await settled()
    assert asked["b"].result().body == []


async def test_identical_waiters_share_one_response_sent_over_several_ticks() -> None:
    book = Book()
    asked = [book.ask("a") for _ in range(3 * RESPONSES_PER_TICK + 1)]
    others = [book.ask(f"b{number}", exact=True) for number in range(3_000)]
    book.change("a")
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert 0 < sum(answer.done() for answer in asked) < len(asked)
    await settled()
    assert all(answer.done() for answer in asked) and book.made == 1
    assert not any(answer.done() for answer in others)
    book.waits.end()
    await asyncio.gather(*others)

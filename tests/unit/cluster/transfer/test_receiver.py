"""The receiver's protocol without I/O: windows, lost connections, newer manifests and invalid responses."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lastgood_server.cluster.consensus.seams import Base
from lastgood_server.cluster.transfer.frames import BASELINE_FRAME_BYTES, FrameKind, InvalidTransferData, PageCodec
from lastgood_server.cluster.transfer.manifest import CHUNK_ROW, LEAF_ROW, build_manifest
from lastgood_server.cluster.transfer.rate_limit import TokenBucket
from lastgood_server.cluster.transfer.receiver import LOST_AFTER_MS, REQUESTS_MAX, FetchRequest, Phase, Receiver
from lastgood_server.wal.checks import InvariantViolation

FRAME = 256 * 1024


def manifest(index=10, leaves=1, content=bytes(16)):
    rows = np.zeros(leaves, LEAF_ROW)
    rows["page_shift"] = 12
    return build_manifest(
        index=index,
        term=1,
        prev_index=index - 1,
        prev_term=1,
        content=content,
        leaves=rows,
        chunks=np.zeros(0, CHUNK_ROW),
    )


def want(index=10, digest=b""):
    return Base(index, 1, index - 1, 1, digest)


WIRED = (
    Receiver.answered,
    Receiver.welcomed,
    Receiver.got_manifest,
    Receiver.unchanged,
    Receiver.refused,
    Receiver.link_up,
)


class Shell:
    """Notes what the receiver says; `now` moves by hand."""

    def __init__(self, wanted=None, rate=0, **options):
        self.said = []
        self.now = 0.0
        self.receiver = Receiver(wanted or want(), self, TokenBucket(rate, lambda: self.now), **options)

    def __getattr__(self, name):
        return lambda *arguments, **named: self.said.append((name, *arguments, *named.values()))

    def on(self, event, *arguments):
        """What the receiver says to that event."""
        self.said = []
        self.receiver.on(event, self.now * 1000, *arguments)
        return self.said

    def connect(self, peer="p"):
        self.on(Receiver.link_up, peer, 0.0)
        return self.on(Receiver.welcomed, BASELINE_FRAME_BYTES)


class Peer(Shell):
    """Plays client, peer and store of a transfer of `leaf_asks` + `page_asks` requests, one event at a time.

    Events wait in `todo`; `step` gives the oldest to the receiver. `cut` ends the link: what was not received is gone.
    """

    def __init__(self, *, leaf_asks=2, page_asks=9, **options):
        super().__init__(**options)
        self.manifests = [manifest()]
        self.leaf_asks = tuple(FetchRequest(FrameKind.GET_LEAVES, at, at + 1, FRAME) for at in range(leaf_asks))
        self.page_asks = tuple(FetchRequest(FrameKind.GET_PAGES, at, at + 1, FRAME) for at in range(page_asks))
        self.todo = [(Receiver.link_up, "p", 0.0)]
        self.sent = []  # asks as they went out
        self.verified = []
        self.asks = {}

    @property
    def finished(self):
        return self.receiver.phase is Phase.DONE

    def step(self):
        event, *arguments = self.todo.pop(0)
        if event is Receiver.answered:
            request = arguments[0]
            self.todo.append((Receiver.verified, request, self.asks[request].nbytes, (), ()))
        if event is Receiver.verified:
            self.verified.append(self.asks[arguments[0]])
        self.on(event, *arguments)
        assert self.receiver.unverified_bytes <= 4 * FRAME

    def send_hello(self):
        self.todo.append((Receiver.welcomed, BASELINE_FRAME_BYTES))

    def request_manifest(self, index_min, have):
        current = self.manifests[-1]
        known = have == current.digest
        self.todo.append((Receiver.unchanged,) if known else (Receiver.got_manifest, current))

    def compare(self, round_, made):
        done = set(self.verified)
        self.todo.append((Receiver.compared, round_, [ask for ask in self.leaf_asks if ask not in done]))

    def plan(self, round_):
        done = set(self.verified)
        self.todo.append((Receiver.planned, round_, [ask for ask in self.page_asks if ask not in done]))

    def ask(self, request, ask, codec):
        self.asks[request] = ask
        self.sent.append(ask)
        self.todo.append((Receiver.answered, request, ask.nbytes))

    def make_durable(self, lost):
        self.lost = lost
        self.todo.append((Receiver.synced,))

    def cut(self):
        """The link is lost: answers on their way are lost with it; local steps go on. Then it comes back."""
        self.todo = [event for event in self.todo if event[0] not in WIRED]
        self.on(Receiver.link_lost)
        self.todo.append((Receiver.link_up, "p", 0.0))

    def run(self, steps=10_000):
        while self.todo and steps:
            self.step()
            steps -= 1
        return self


def test_uninterrupted_transfer_requests_everything_once():
    peer = Peer().run()
    assert peer.finished and peer.receiver.phase is Phase.DONE
    assert peer.sent == [*peer.leaf_asks, *peer.page_asks]
    assert (peer.receiver.resent_bytes, peer.receiver.resumes) == (0, 0)


def test_initial_window_holds_four_frames_totalling_one_mebibyte():
    peer = Peer(leaf_asks=0)
    while not peer.sent:
        peer.step()
    assert len(peer.sent) == 4
    assert peer.receiver.unverified_bytes == 1024 * 1024


@pytest.mark.parametrize("after", range(60))
def test_lost_connection_after_any_event_resends_at_most_one_window(after):
    """A cut costs at most the window, whenever it comes; nothing verified is asked for again."""
    peer = Peer()
    for _ in range(after):
        if peer.todo:
            peer.step()
    if peer.finished:
        return
    before = set(peer.verified)
    peer.cut()
    asked = len(peer.sent)
    peer.run()
    assert peer.finished
    assert not before & set(peer.sent[asked:])
    assert set(peer.verified) == {*peer.leaf_asks, *peer.page_asks}
    assert peer.receiver.resent_bytes <= 1024 * 1024
    assert len(peer.sent) == len(peer.leaf_asks) + len(peer.page_asks) + peer.receiver.resent_bytes // FRAME


@settings(max_examples=60)
@given(
    st.lists(st.sampled_from(["step", "step", "step", "cut", "rebase"]), max_size=60), st.randoms(use_true_random=False)
)
def test_transfer_completes_after_any_sequence_of_disconnects_and_new_manifests(moves, chance):
    peer = Peer()
    cuts = 0
    for move in moves:
        if move == "cut" and not peer.finished:
            peer.cut()
            cuts += 1
        elif move == "rebase" and not peer.finished:
            peer.manifests.append(manifest(11 + len(peer.manifests)))
            peer.cut()
            cuts += 1
        elif peer.todo:
            peer.todo.insert(0, peer.todo.pop(chance.randrange(len(peer.todo)))) if local_only(peer.todo) else None
            peer.step()
    peer.run()
    assert peer.finished
    assert set(peer.verified) == {*peer.leaf_asks, *peer.page_asks}
    assert peer.receiver.resent_bytes <= cuts * 1024 * 1024
    assert len(peer.verified) == len(set(peer.verified))


def local_only(todo):
    """Verification ends in any order; what comes over the wire keeps its order."""
    return all(event[0] is Receiver.verified for event in todo)


def test_manifest_must_match_the_digest_in_the_raft_message():
    right, wrong = manifest(content=b"r" * 16), manifest(content=b"w" * 16)
    shell = Shell(want(digest=right.content))
    shell.connect()
    ((said, _, rotate),) = shell.on(Receiver.got_manifest, wrong)
    assert (said, rotate) == ("drop", True)
    assert shell.receiver.manifest is None
    shell.on(Receiver.link_lost)
    shell.connect("q")
    assert shell.on(Receiver.got_manifest, right) == [("compare", 1, right)]


def test_checkpoint_older_than_the_target_is_rejected():
    shell = Shell(want(index=10))
    shell.connect()
    assert shell.on(Receiver.got_manifest, manifest(index=9))[0][0] == "drop"


def test_a_manifest_kept_by_an_earlier_process_is_not_sent_again():
    kept = manifest()
    shell = Shell(want(digest=kept.content), stored_manifest=kept)
    assert shell.connect() == [("request_manifest", 10, kept.digest)]
    assert shell.on(Receiver.unchanged) == [("compare", 1, kept)]


def test_rejected_response_is_requested_from_another_peer():
    peer = Peer(leaf_asks=0)
    while not peer.sent:
        peer.step()
    event, request, *rest = peer.todo.pop(0)
    peer.on(event, request, *rest)
    assert peer.on(Receiver.rejected, request, "digest") == [("drop", "digest", True)]
    peer.cut()
    peer.run()
    assert peer.finished
    assert peer.sent.count(peer.page_asks[0]) == 2


def test_pages_missing_on_one_peer_are_requested_from_the_next():
    peer = Peer(leaf_asks=0, page_asks=3)
    while len(peer.sent) < 3:
        peer.step()
    for request, absent in ((1, ()), (2, peer.page_asks[1:2]), (3, ())):
        peer.on(Receiver.answered, request, FRAME)
        said = peer.on(Receiver.verified, request, 0 if absent else FRAME, (), absent)
    assert said == [("drop", "the peer is missing pages that its manifest lists", True)]
    peer.cut()
    peer.run()
    assert peer.finished and peer.sent[3:] == [peer.page_asks[1]]
    assert peer.receiver.resent_bytes == 0


def lacks_a_page(shell, peer, served_manifest=None):
    """`peer` is connected and lacks the only page. Returns the receiver's decision."""
    shell.connect(peer)
    if shell.on(Receiver.got_manifest, served_manifest or manifest())[0][0] == "compare":
        shell.on(Receiver.compared, shell.receiver.round, [])
        shell.on(Receiver.planned, shell.receiver.round, [FetchRequest(FrameKind.GET_PAGES, 0, 1, 4096)])
    ((_, request, ask, _),) = shell.said
    shell.on(Receiver.answered, request, 25)
    ((decision, *_),) = shell.on(Receiver.verified, request, 0, (), [ask])
    assert [said[0] for said in shell.on(Receiver.tick)] in ([], ["drop"])
    shell.on(Receiver.link_lost)
    return decision


def test_page_is_lost_when_every_member_lacks_it():
    shell = Shell(members=lambda: ["p", "q"])
    assert [lacks_a_page(shell, peer) for peer in "ppqp"] == ["drop", "drop", "drop", "make_durable"]


def test_transfer_with_a_lost_page_finishes_although_every_manifest_differs():
    shell = Shell(members=lambda: ["p", "q"])
    decisions = [lacks_a_page(shell, peer, manifest(index)) for index, peer in enumerate("pqp", start=1000)]
    assert shell.receiver.round == 3
    assert decisions == ["drop", "drop", "make_durable"]


def test_page_is_lost_after_the_timeout_for_unreachable_members():
    shell = Shell(members=lambda: ["p", "gone"])
    assert [lacks_a_page(shell, "p") for _ in range(3)] == ["drop"] * 3
    shell.now += LOST_AFTER_MS / 1000
    assert lacks_a_page(shell, "p") == "make_durable"


def test_rate_limit_counts_compressed_bytes():
    """Each answer is packed to a tenth, so ten requests are made in the time of one."""
    shell = Shell(rate=FRAME)
    shell.connect()
    shell.on(Receiver.got_manifest, manifest())
    shell.on(Receiver.compared, 1, [FetchRequest(FrameKind.GET_CHUNKS, at, at + 1, FRAME) for at in range(20)])
    for request in range(1, 10):
        shell.on(Receiver.answered, request, FRAME // 10)
        assert shell.on(Receiver.verified, request, FRAME, (), ()) == []
        shell.now += 0.101
        assert [said[:2] for said in shell.on(Receiver.tick)] == [("ask", request + 1)]


def test_small_requests_never_fill_the_buffers_of_a_socket():
    shell = Shell()
    shell.connect()
    shell.on(Receiver.got_manifest, manifest())
    asks = [FetchRequest(FrameKind.GET_LEAVES, at, at + 1, 42) for at in range(1000)]
    assert len(shell.on(Receiver.compared, 1, asks)) == REQUESTS_MAX


def test_released_checkpoint_leads_to_a_new_manifest_without_refetching():
    peer = Peer(leaf_asks=0)
    while len(peer.verified) < 3:
        peer.step()
    peer.manifests.append(manifest(index=30))
    peer.todo = [event for event in peer.todo if event[0] is not Receiver.answered]
    peer.on(Receiver.refused, "gone", "restarted")
    assert peer.todo[-1] == (Receiver.got_manifest, peer.manifests[-1])
    peer.run()
    assert peer.finished and peer.receiver.manifest.index == 30
    assert len(peer.verified) == len(set(peer.verified)) == 9


def test_rate_limit_delays_the_next_request():
    peer = Peer(rate=FRAME, leaf_asks=0)
    for seconds in range(4):
        peer.now = seconds + 0.001
        peer.on(Receiver.tick)
        peer.run()
        assert len(peer.sent) == seconds + 1


def test_follow_up_request_is_sent_before_the_phase_ends():
    shell = Shell()
    shell.connect()
    shell.on(Receiver.got_manifest, manifest())
    asks = [FetchRequest(FrameKind.GET_LEAVES, at, at + 1, 10) for at in range(3)]
    assert shell.on(Receiver.compared, 1, asks[:1]) == [("ask", 1, asks[0], PageCodec.RAW)]
    shell.on(Receiver.answered, 1, 10)
    assert shell.on(Receiver.verified, 1, 10, asks[1:2], ()) == [("ask", 2, asks[1], PageCodec.RAW)]


def test_impossible_event_and_unexpected_response_raise_different_errors():
    shell = Shell()
    with pytest.raises(InvariantViolation):
        shell.on(Receiver.verified, 7, 0, (), ())
    for event in ((Receiver.welcomed, 0), (Receiver.got_manifest, manifest())):
        with pytest.raises(InvalidTransferData):
            shell.on(*event)

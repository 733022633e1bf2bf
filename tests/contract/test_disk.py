"""The real disk and the simulated disk behave identically."""

import pytest

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.wal.disk import RealDisk, install_file


@pytest.fixture(params=["real", "sim"])
def place(request, tmp_path):
    if request.param == "real":
        return RealDisk(), str(tmp_path / "d")
    return SimDisk(seed=1), "/d"


@pytest.fixture
def disk(place):
    place[0].makedirs(place[1])
    return place[0]


@pytest.fixture
def folder(place):
    return place[1]


def test_read_returns_written_bytes_and_stops_at_the_end_of_the_file(disk, folder):
    file = disk.open(f"{folder}/a", create=True)
    file.pwrite(b"hello", 3)
    file.pwritev([b"ab", memoryview(b"cd"), bytearray(b"e")], 8)
    assert file.pread(100, 0) == b"\0\0\0helloabcde"
    assert file.pread(3, 3) == b"hel"
    assert file.pread(10, 13) == b""
    assert file.size() == 13
    file.fdatasync()
    file.close()
    file.close()
    assert disk.open(f"{folder}/a").pread(2, 8) == b"ab"


def test_vectored_write_accepts_thousands_of_buffers(disk, folder):
    file = disk.open(f"{folder}/a", create=True)
    file.pwritev([b"%04d" % number for number in range(3000)], 1)
    assert file.pread(4, 1 + 4 * 2999) == b"2999"


def test_fallocate_appends_zeros_and_preserves_content(disk, folder):
    file = disk.open(f"{folder}/a", create=True)
    file.pwrite(b"x" * 10, 0)
    file.fallocate(20)
    assert file.pread(100, 0) == b"x" * 10 + bytes(10)
    file.fallocate(5)
    assert file.size() == 20
    file.truncate(4)
    file.truncate(6)
    assert file.pread(100, 0) == b"xxxx\0\0"


def test_mapping_and_file_stay_coherent(disk, folder):
    file = disk.open(f"{folder}/a", create=True)
    file.fallocate(4096)
    first = file.map(4096)
    first[10:13] = b"abc"
    file.pwrite(b"x", 11)
    assert file.pread(3, 10) == b"axc" == bytes(first[10:13])
    file.fallocate(12288)
    second = file.map(12288)
    first[0:1] = b"f"
    second[5000:5001] = b"s"
    disk.open(f"{folder}/a").pwrite(b"o", 5001)  # through another descriptor
    assert bytes(second[:1]) == b"f" and file.pread(2, 5000) == b"so" and file.size() == 12288
    file.fdatasync()
    file.close()
    assert bytes(first[10:13]) == b"axc"  # a mapping outlives its descriptor


def test_store_has_the_effect_of_an_assignment(disk, folder):
    file = disk.open(f"{folder}/a", create=True)
    file.fallocate(12288)
    view = file.map(12288)
    file.store(view, 4094, b"a\0bc")
    file.store(view, 9000, view[4094:4098])
    file.store(view, 12288, b"")
    assert bytes(view[4094:4098]) == file.pread(4, 9000) == b"a\0bc" and file.size() == 12288
    file.close()  # The system call now fails, which must not leave the caller with half a change.
    file.store(view, 0, b"d")
    assert bytes(view[:1]) == b"d"


def test_write_back_preserves_content_and_size(disk, folder):
    file = disk.open(f"{folder}/a", create=True)
    file.fallocate(12288)
    view = file.map(12288)
    view[5000:5003] = b"abc"
    file.write_back(4096, 8192)
    assert file.pread(3, 5000) == b"abc" and file.size() == 12288


def test_rename_and_unlink_update_the_directory(disk, folder):
    disk.open(f"{folder}/b", create=True).pwrite(b"b", 0)
    disk.open(f"{folder}/a", create=True).pwrite(b"a", 0)
    assert disk.listdir(folder) == ["a", "b"]
    disk.rename(f"{folder}/a", f"{folder}/b")
    assert disk.listdir(folder) == ["b"]
    assert disk.open(f"{folder}/b").pread(9, 0) == b"a"
    assert disk.exists(f"{folder}/b") and not disk.exists(f"{folder}/a")
    disk.unlink(f"{folder}/b")
    disk.fsync_dir(folder)
    assert disk.listdir(folder) == []


def test_open_file_stays_readable_after_unlink(disk, folder):
    file = disk.open(f"{folder}/a", create=True)
    file.pwrite(b"still", 0)
    disk.unlink(f"{folder}/a")
    assert file.pread(5, 0) == b"still"


def test_errors_match_those_of_the_kernel(disk, folder):
    with pytest.raises(FileNotFoundError):
        disk.open(f"{folder}/none")
    with pytest.raises(FileNotFoundError):
        disk.open(f"{folder}/no/folder", create=True)
    with pytest.raises(FileNotFoundError):
        disk.unlink(f"{folder}/none")
    with pytest.raises(FileNotFoundError):
        disk.rename(f"{folder}/none", f"{folder}/b")
    with pytest.raises(FileNotFoundError):
        disk.listdir(f"{folder}/none")
    disk.open(f"{folder}/a", create=True)
    with pytest.raises(FileExistsError):
        disk.open(f"{folder}/a", create=True, exclusive=True)
    closed = disk.open(f"{folder}/a")
    closed.close()
    with pytest.raises(OSError):
        closed.pread(1, 0)


def test_disk_creates_directories_and_reports_free_space_and_entropy(disk, folder):
    disk.makedirs(f"{folder}/x/y")
    disk.makedirs(f"{folder}/x/y")
    assert disk.listdir(folder) == ["x"]
    assert disk.free_bytes(folder) > 0
    assert len(disk.entropy(8)) == 8 and disk.entropy(8) != disk.entropy(8)


def test_install_file_replaces_an_existing_file(disk, folder):
    install_file(disk, f"{folder}/f", b"one, and longer")
    install_file(disk, f"{folder}/f", b"two")
    assert disk.open(f"{folder}/f").pread(99, 0) == b"two"
    assert disk.listdir(folder) == ["f"]

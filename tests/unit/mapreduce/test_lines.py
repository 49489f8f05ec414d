"""`zcluster.lines` selects files, cuts them into splits, and reads the variants that occur in practice."""

import bz2
import codecs
import gzip
import io
import lzma
import os
import pickle
import random
import tarfile
from contextlib import suppress
from itertools import repeat
from pathlib import Path

import pytest

import zcluster
from tests.depth import SEED, deep
from zcluster.mapreduce import input_files

pytestmark = pytest.mark.medium

TEXT = "one\n\nnaïve \x0c form feed\u2028and\x85separators\n日本語 😀\n"
LINES = TEXT.split("\n")[:-1]


def gzipped(data):
    """Compress without a time stamp, because the data is part of test ids, on which all of pytest's processes agree."""
    return gzip.compress(data, mtime=0)


def xz(data):
    return lzma.compress(data, preset=0)


def write(path: Path, data: bytes = b"x\n") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    return path


def read(splits) -> list[str]:
    return [line for split in pickle.loads(pickle.dumps(splits)) for block in split.blocks() for line in block.lines]


@pytest.mark.parametrize(
    ("data", "encoding"),
    [
        (TEXT.encode(), "utf-8"),
        (TEXT.encode()[:-1], "utf-8-sig"),
        (TEXT.replace("\n", "\r\n").encode("utf-8-sig"), "UTF8"),
        (TEXT.replace("\n", "\r").encode(), "utf-8"),
        (TEXT.replace("\n", "\r\n").encode("utf-16"), "utf-16"),
        (codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"), "utf-16"),
        (codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"), "utf-16-be"),
        (TEXT.encode("utf-32"), "utf-32"),
        (gzipped(TEXT.encode("utf-8-sig")), "utf-8-sig"),
        (gzipped(TEXT.encode("utf-16")), "utf-16"),
        (gzipped(TEXT.encode()[:8]) + gzipped(b"") + gzipped(TEXT.encode()[8:]), "utf-8"),
        (bz2.compress(TEXT.encode()[:8]) + bz2.compress(TEXT.encode()[8:]), "utf-8"),
        (lzma.compress(TEXT.encode(), preset=0), "utf-8"),
        (xz(TEXT.encode()[:8]) + bytes(8) + xz(b"") + xz(TEXT.encode()[8:]) + bytes(4), "utf-8"),
        (b"".join(bz2.compress(bytes([byte])) for byte in TEXT.encode("utf-16")), "utf-16"),
    ],
    ids=range(15),
)
def test_every_form_of_a_file_gives_the_same_lines(tmp_path, data, encoding):
    lines = zcluster.lines(write(tmp_path / "file", data), encoding=encoding)
    assert list(lines) == list(lines) == LINES
    for size in (1, 7, 1000):
        assert read(lines.splits(size)) == LINES


@pytest.mark.parametrize("data", [b"", codecs.BOM_UTF8, gzipped(b""), bz2.compress(b"")])
def test_an_empty_file_has_no_lines(tmp_path, data):
    lines = zcluster.lines(write(tmp_path / "file", data))
    assert list(lines) == read(lines.splits(1)) == []


def test_splits_agree_with_open_on_lines_and_their_numbers(tmp_path, monkeypatch):
    choices = random.Random(SEED)
    for _ in range(deep(60)):
        monkeypatch.setattr(input_files, "CHUNK_BYTES", choices.randint(4, 20))
        text = "".join(choices.choices(["a", "é", "\n", "\r", "\r\n", "\ufeff", "long" * 10], k=choices.randint(0, 20)))
        encoding = choices.choice(["utf-8", "utf-8", "utf-16-le"])
        path = write(tmp_path / "file", f"\ufeff{text}".encode(encoding))
        expected = [line.removesuffix("\n") for line in io.StringIO(text, newline=None)]
        splits = zcluster.lines(path, encoding=encoding).splits(choices.randint(1, 40))
        blocks = [block for split in splits for block in split.blocks()]
        assert [(line, block.locate(index)) for block in blocks for index, line in enumerate(block.lines)] == [
            (line, f"{path}, line {number}") for number, line in enumerate(expected, 1)
        ]


def test_large_files_are_cut_and_small_ones_share_a_split(tmp_path):
    large = zcluster.lines(write(tmp_path / "large", b"123456789\n" * 10_000))
    assert [len(read([split])) for split in large.splits(25_000)] == [2500] * 4
    for number in range(20):
        write(tmp_path / "small" / f"{number:02}", b"%d" % number)
    splits = zcluster.lines(tmp_path / "small").splits(50_000)
    assert len(splits) == 2
    assert read(splits) == [str(number) for number in range(20)]


@pytest.mark.parametrize("encoding", ["shift_jis", "iso2022_jp", "utf-16-be", "utf-16-le", "gb18030"])
def test_a_file_is_read_in_the_given_encoding(tmp_path, encoding):
    write(tmp_path / "a", "日本\n上表\n".encode(encoding))
    assert read(zcluster.lines(tmp_path, encoding=encoding).splits(3)) == ["日本", "上表"]


@pytest.mark.parametrize(
    ("data", "encoding", "line"),
    [
        (b"fine\r\n" * 99 + b"caf\xe9\nmore\n", "utf-8", "caf\ufffd"),
        (gzipped(b"fine\n" * 99 + b"caf\xe9\nmore\n"), "utf-8", "caf\ufffd"),
        (("fine\r\n" * 99 + "caf\ud800\nmore\n").encode("utf-16", "surrogatepass"), "utf-16", "caf\ufffd"),
        (b"fine\r" * 99 + b"key\0value\nmore\n", "utf-8", "key\0value"),
        (b"fine\n" * 99 + b"\0\nmore\n", "cp1252", "\0"),
        (("fine\n" * 99 + "key\0value\nmore\n").encode("utf-16"), "utf-16", "key\0value"),
    ],
    ids=range(6),
)
def test_a_nul_or_bytes_that_do_not_decode_name_the_file_and_line(tmp_path, monkeypatch, data, encoding, line):
    monkeypatch.setattr(input_files, "CHUNK_BYTES", 32)
    path = write(tmp_path / "file", data)
    with pytest.raises(zcluster.InvalidInput, match=f"{path}, line 100[: ].*encoding=.*errors="):
        read(zcluster.lines(path, encoding=encoding).splits(100))
    assert list(zcluster.lines(path, encoding=encoding, errors="replace"))[-2:] == [line, "more"]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be"])
@pytest.mark.parametrize("text", ["one\ntwo\n", "上海\r\n東京\r\n", "один\nдва\n"], ids=range(3))
def test_a_wide_encoding_is_refused_unless_it_is_given(tmp_path, text, encoding):
    path = write(tmp_path / "file", text.encode(encoding))
    with pytest.raises(zcluster.InvalidInput, match=r"file, line \d.*encoding="):
        list(zcluster.lines(path))
    assert list(zcluster.lines(path, encoding=encoding)) == text.split()


@pytest.mark.parametrize("read_file", [zcluster.lines, zcluster.rows])
@pytest.mark.parametrize("compress", [bytes, gzipped])
def test_a_line_beyond_the_limit_is_refused_with_its_number(tmp_path, monkeypatch, read_file, compress):
    monkeypatch.setattr(input_files, "CHUNK_BYTES", 16)
    monkeypatch.setattr("zcluster.mapreduce.lines.LINE_BYTES_MAX", 100)
    top = b"a\r\n" * 40 + b"x" * 100 + b"\r\n"
    assert len(list(zcluster.lines(write(tmp_path / "file", compress(top))))) == 41
    source = read_file(write(tmp_path / "file", compress(b"name\n" + top + b"x" * 200 + b"\nlast\n")))
    for size in (30, 1_000):
        with pytest.raises(zcluster.TooLarge, match="file, line 43 is longer than the limit"):
            [block for split in source.splits(size) for block in split.blocks()]


def tar_archive() -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        tar.addfile(tarfile.TarInfo("log"))
    return archive.getvalue()


@pytest.mark.parametrize(
    ("name", "data", "message"),
    [
        ("a.gz", gzipped(TEXT.encode())[:-3], "is truncated"),
        ("a.gz", gzipped(TEXT.encode())[:-8] + bytes(8), "is damaged"),
        ("a.xz", lzma.compress(b"", preset=0)[:8] + bytes(40), "is damaged"),
        ("a.zst", b"\x28\xb5\x2f\xfd....", "has the zstd format"),
        ("a.snappy", b"....", "has the snappy format"),
        ("a.tgz", tar_archive(), "has the tar format"),
        ("a.gz", gzipped(gzipped(b"one\n")), "is compressed twice"),
        ("a.xz", b"?" + xz(b"one\n")[1:], "is damaged"),
        ("a.xz", xz(b"one\n") + bytes(3) + xz(b"two\n"), "is damaged"),
        ("a.bz2", bz2.compress(b"one\n") + b"two\n", "is damaged"),
    ],
    ids=range(10),
)
def test_a_file_that_would_be_misread_is_an_error(tmp_path, name, data, message):
    with pytest.raises(zcluster.InvalidInput, match=f"{name} {message}"):
        list(zcluster.lines(write(tmp_path / name, data)))


@pytest.mark.parametrize("compress", [gzipped, bz2.compress, xz], ids=["gzip", "bzip2", "xz"])
def test_no_damage_to_a_later_stream_loses_lines(tmp_path, monkeypatch, compress):
    monkeypatch.setattr(input_files, "CHUNK_BYTES", 16)
    first, second, third = (compress(word + b"\n") for word in (b"one", b"two", b"three"))
    for position, byte in enumerate(second):
        changed = second[:position] + bytes([byte ^ 4]) + second[position + 1 :]
        with suppress(zcluster.InvalidInput):  # some bytes, such as gzip's time stamp, do not matter
            assert list(zcluster.lines(write(tmp_path / "file", first + changed + third))) == ["one", "two", "three"]
        with pytest.raises(zcluster.InvalidInput):
            list(zcluster.lines(write(tmp_path / "file", first + second[: max(1, position)])))


def test_paths_patterns_and_directories_are_resolved_at_the_call(tmp_path, monkeypatch):
    root = tmp_path / "run [1]"
    for name in ("a b.log", "c[1].log", "c1.log", "d/e.log", "d/f/g.txt", "d/_SUCCESS", "d/.hidden/h"):
        write(root / name, name.encode())
    (root / "d/f/up").symlink_to(root / "d")
    (root / "d/f/up again").symlink_to(root / "d")  # with two circles, following links until ELOOP would never end
    (root / "latest.log").symlink_to("c1.log")
    monkeypatch.chdir(root)
    monkeypatch.setenv("HOME", str(root))
    cases = [
        (zcluster.lines("*.log"), ["a b.log", "c1.log", "c[1].log"]),
        (zcluster.lines("c[1].log", Path("a b.log")), ["c[1].log", "a b.log"]),
        (zcluster.lines([root / "c?.log", "~/d"]), ["c1.log", "d/e.log", "d/f/g.txt"]),
        (zcluster.lines(Path("d").glob("*.log")), ["d/e.log"]),
        (zcluster.lines("[^a]?.log", "[!cl]*.log"), ["c1.log", "a b.log"]),
        (zcluster.lines("d/**/*.txt"), ["d/f/g.txt"]),
        (zcluster.lines("d/" + "**/" * 1_000 + "*.txt"), ["d/f/g.txt"]),
    ]
    monkeypatch.chdir("/")
    for lines, expected in cases:
        assert list(lines) == expected


def test_wildcards_skip_hidden_names_at_every_depth(tmp_path):
    for name in ("a/part", "a/_SUCCESS", "a/_temporary/part", "_logs/part", ".git/part"):
        write(tmp_path / name)
    for pattern, expected in [
        ("**", ["a/part"]),
        ("**/part", ["a/part"]),
        ("*/*", ["a/part"]),
        ("*/_temporary/p*", ["a/_temporary/part"]),
        ("_*/part", ["_logs/part"]),
    ]:
        found = input_files.find_files(f"{tmp_path}/{pattern}", hidden=input_files.HIDDEN)
        assert found == [str(tmp_path / name) for name in expected], pattern


def test_a_pattern_does_not_skip_a_directory_that_cannot_be_listed(tmp_path, monkeypatch):
    write(tmp_path / "open/a.log")
    closed, listdir = str(write(tmp_path / "closed/b.log").parent), os.listdir

    def refusing_listdir(path):  # permissions would not stop root
        if path == closed:
            raise PermissionError(13, "Permission denied")
        return listdir(path)

    monkeypatch.setattr(os, "listdir", refusing_listdir)
    with pytest.raises(zcluster.InvalidInput, match="closed: Permission denied"):
        zcluster.lines(tmp_path / "*/*.log")


def test_arguments_that_give_no_lines_are_errors(tmp_path):
    path = write(tmp_path / "file")
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "empty").mkdir()
    for arguments, message in [
        ([path, tmp_path / "*.log"], "no file matches"),
        ([tmp_path / "missing"], "there is no file"),
        ([tmp_path / "empty"], "there are no files"),
        ([tmp_path / "pipe"], "not a regular file"),
        ([[]], "at least one path"),
        ([""], "not a path"),
        (["x" * 5_000], "at most 4,096 characters"),
        (["*/../" * 700], "at most 100 levels"),
        ([repeat("file")], "at most 1,000,000 paths"),
        (["s3://bucket/logs"], "s3://bucket/logs is not a local path"),
    ]:
        with pytest.raises(zcluster.InvalidInput, match=message):
            list(zcluster.lines(*arguments))
    for options in ({"encoding": "utf-9"}, {"encoding": "hex"}, {"encoding": None}, {"errors": "skip"}):
        with pytest.raises(zcluster.InvalidInput):
            zcluster.lines(path, **options)
    with path.open() as file, pytest.raises(zcluster.WrongType, match="not the open file"):
        zcluster.lines(file)


def test_a_growing_file_is_read_as_it_was_when_the_job_began(tmp_path):
    path = write(tmp_path / "log", b"one\ntwo\n")
    splits = zcluster.lines(path).splits(3)
    with path.open("ab") as file:
        file.write(b"three\n")
    assert read(splits) == ["one", "two"]


@pytest.mark.parametrize("data", [b"one\n", b"ONE\nTWO\n", b"other\nand longer\n", None])
def test_a_file_that_is_rewritten_or_removed_meanwhile_is_an_error(tmp_path, data):
    path = write(tmp_path / "log", b"one\ntwo\n")
    os.utime(path, (0, 0))
    splits = zcluster.lines(path).splits(100)
    path.unlink() if data is None else path.write_bytes(data)
    with pytest.raises(zcluster.InvalidInput, match=str(path)):
        read(splits)

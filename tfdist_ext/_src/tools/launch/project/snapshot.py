"""Takes the snapshot of the working directory that `--copy` sends."""

from __future__ import annotations

import collections
import contextlib
import fnmatch
import glob
import itertools
import os
import pathlib
import stat
import tempfile
from collections.abc import Collection, Iterable, Iterator

from tfdist_ext._src.tools.launch.project import delivery, entries, ignored, omissions
from tfdist_ext._src.tools.launch.project.entries import Entry, Kind
from tfdist_ext._src.tools.launch.project.ledger import Ledger
from tfdist_ext._src.tools.launch.project.progress import Progress

# For the files that are sent without being named.
MAX_BYTES = 512 << 20
MAX_FILES = 20_000
MAX_INCLUDED_FILES = 900_000
_NUM_SAMPLED = 1000


class Snapshot:
    """A directory at the start of a job. Thread-safe.

    The project's files are frozen in a temporary file, so that a host that is replaced later gets the same ones.
    Included data and large results of earlier jobs are read in place.

    Args:
        root: The directory.
        includes: The values of `--include`.
        excludes: The values of `--exclude`.
        outputs: Further paths that are not sent.

    Attributes:
        root: The directory.
        entries: Its contents by relative path.
        digest: Names its manifest, and so the snapshot.
        sizes: The size of each content that `read` has.
        left_out: The ignored paths that a job might miss.
        links: The links that lead somewhere on this host, and so must on the others.
        results: See `Ledger.fate_of_results`.

    Raises:
        ValueError: The directory is too large, a job would see part of a folder, or a flag is invalid.
        OSError: A file cannot be read.
    """

    def __init__(
        self,
        root: pathlib.Path,
        includes: Iterable[str] = (),
        excludes: Iterable[str] = (),
        outputs: Iterable[str] = (),
    ):
        self.root = root
        self._frozen = tempfile.TemporaryFile()  # noqa: SIM115
        self._sources: dict[str, int | str] = {}  # An offset in `_frozen`, or a name.
        self.sizes: dict[str, int] = {}
        skipped = {*_matches(root, excludes, "--exclude"), *(relative(root, path) for path in outputs)}
        with Ledger.of(root) as ledger:
            walk = _Walk(root, _matches(root, includes, "--include"), skipped, ledger.results)
            self.left_out = omissions.worth_mentioning(walk.ignored)
            omissions.check_whole(walk.unnamed, self.left_out, walk.sample)
            self.entries = self._read(walk, ledger)
            self.results = ledger.fate_of_results()
        self.links = [
            name for name, one in self.entries.items() if one.kind == Kind.LINK and (root / name).exists()
        ]
        self.digest = self._freeze([entries.to_manifest(self.entries)])
        self._frozen.flush()

    def read(self, digest: str) -> Iterator[bytes]:
        """Yields a content in pieces.

        Raises:
            OSError: A file that is read in place has changed.
        """
        source, size = self._sources[digest], self.sizes[digest]
        if isinstance(source, int):
            for start in range(0, size, entries.CHUNK_BYTES):
                yield os.pread(self._frozen.fileno(), min(entries.CHUNK_BYTES, size - start), source + start)
        else:
            yield from entries.chunks(f"{self.root}/{source}", size)

    def name_of(self, digest: str) -> str:
        """Returns a path with a content."""
        return next(name for name, entry in self.entries.items() if entry.content == digest)

    def _read(self, walk: _Walk, ledger: Ledger) -> dict[str, Entry]:
        found, progress = {}, Progress("reading the files to send")
        progress.expect(sum(one.st_size for one in walk.found.values() if stat.S_ISREG(one.st_mode)))
        for name, status in walk.found.items():
            if stat.S_ISDIR(status.st_mode):
                found[name] = Entry(Kind.DIRECTORY)
                continue
            if stat.S_ISLNK(status.st_mode):
                found[name] = Entry(Kind.LINK, _target(self.root, name))
                continue
            # A job is likely to write its results again.
            is_shared = name not in walk.unnamed and name not in ledger.results
            if is_shared or (name in ledger.results and self._frozen.tell() + status.st_size > MAX_BYTES):
                self._sources.setdefault(digest := ledger.digest(name, status), name)
                self.sizes.setdefault(digest, status.st_size)
            else:
                digest = self._freeze(entries.chunks(f"{self.root}/{name}", status.st_size))
            kind = Kind.DATA if is_shared else Kind.FILE
            if status.st_mode & stat.S_IXUSR and not (is_shared and status.st_size > entries.CHUNK_BYTES):
                kind = Kind.EXECUTABLE
            found[name] = Entry(kind, digest, self.sizes[digest])
            progress.advance(status.st_size)
        return found

    def _freeze(self, pieces: Iterable[bytes]) -> str:
        start = self._frozen.tell()
        digest = entries.digest(piece for piece in pieces if self._frozen.write(piece))
        self._sources[digest], self.sizes[digest] = start, self._frozen.tell() - start
        return digest


class _Walk:
    """Lists what is sent.

    Attributes:
        found: The status of each path. Links are followed where they are included.
        unnamed: The files among them that are not included.
        ignored: The topmost paths that are left out because Git ignores them. Directories end with a slash.
    """

    def __init__(self, root: pathlib.Path, includes: set[str], skipped: set[str], results: Collection[str]):
        self._root, self._includes, self._skipped, self._results = root, includes, skipped, results
        self._patterns = [name for name in skipped if "/" not in name and glob.has_magic(name)]
        self._above_includes = {folder for name in includes for folder in entries.parents(name)}
        self._ignored = ignored.paths(root)
        self._sizes, self._counts = collections.Counter[str](), collections.Counter[str]()
        self._num_bytes = self._num_files = 0
        self.found: dict[str, os.stat_result] = {}
        self.unnamed: dict[str, None] = {}
        self.ignored: list[str] = []
        self._visit("", is_included=False, is_ignored=False)
        if self.ignored and not self.found:
            raise ValueError(
                f"Git ignores everything in {root}. Run `git init` there, so that only its own .gitignore applies"
            )

    def sample(self, folder: str) -> Iterator[str]:
        """Yields some files below a directory."""
        walk = itertools.islice(os.walk(self._root / folder), _NUM_SAMPLED)
        paths = (os.path.join(parent, name) for parent, _, names in walk for name in names[:10])
        return (os.path.relpath(path, self._root) for path in paths)

    def _visit(self, prefix: str, *, is_included: bool, is_ignored: bool) -> None:
        folder = self._root / prefix
        if prefix and not is_included and ignored.has_own_rules(os.listdir(folder)):
            self._ignored |= {prefix + name for name in ignored.paths(folder)}
        for child in entries.children(folder, is_top=not prefix):
            name = prefix + child.name
            is_named = is_included or name in self._includes
            is_followed = is_named or name in self._above_includes
            is_hidden = is_ignored or name in self._ignored
            if name in self._skipped or any(fnmatch.fnmatchcase(child.name, one) for one in self._patterns):
                continue
            if delivery.FOLDER.fullmatch(name) and not is_followed:
                continue
            if is_hidden and not is_followed:
                if not entries.is_environment(child.path):
                    self.ignored.append(name + "/" * child.is_dir())
                continue
            status = child.stat(follow_symlinks=is_followed)
            if stat.S_IFMT(status.st_mode) in (stat.S_IFREG, stat.S_IFLNK, stat.S_IFDIR):
                self._add(name, status, is_named)
            if stat.S_ISDIR(status.st_mode):
                # What is behind a link was not asked for, unless it is included.
                self._visit(f"{name}/", is_included=is_named, is_ignored=is_hidden or child.is_symlink())

    def _add(self, name: str, status: os.stat_result, is_named: bool) -> None:
        self.found[name] = status
        if len(self.found) > MAX_INCLUDED_FILES:
            raise ValueError(
                f"--include sends at most {MAX_INCLUDED_FILES:,} files. Pack them into larger files, or read them from "
                "an absolute path or a URL"
            )
        size = status.st_size if stat.S_ISREG(status.st_mode) else 0
        if not is_named and stat.S_ISREG(status.st_mode):
            self.unnamed[name] = None
        if is_named or name in self._results:
            return
        top = name.partition("/")[0]
        self._sizes[top] += size
        self._counts[top] += 1
        self._num_bytes, self._num_files = self._num_bytes + size, self._num_files + 1
        if self._num_files > MAX_FILES:
            largest = [f"{one} ({count:,} files)" for one, count in self._counts.most_common(3)]
        elif self._num_bytes > MAX_BYTES:
            largest = [f"{one} ({count / 2**20:,.0f} MiB)" for one, count in self._sizes.most_common(3)]
        else:
            return
        raise ValueError(
            f"--copy sends at most {MAX_BYTES >> 20} MiB in {MAX_FILES:,} files, and {self._root} has more, including "
            f"{', '.join(largest)}. Pass --include for data that the job needs, and --exclude for the rest"
        )


def relative(root: pathlib.Path, path: str) -> str:
    """Returns a path relative to a directory, without following the links inside that directory."""
    absolute = pathlib.Path(os.path.normpath(root / path))
    top = next((one for one in (absolute, *absolute.parents)[::-1] if one.resolve() == root), root)
    return os.path.relpath(absolute, top)


@contextlib.contextmanager
def marker(root: pathlib.Path) -> Iterator[str | None]:
    """Yields the path of a temporary file in a directory, or None if it is read-only.

    A host that sees the file shares the directory. Attributes would not show that, because cloned disks have the same.
    """
    with contextlib.ExitStack() as stack:
        try:
            name = stack.enter_context(tempfile.NamedTemporaryFile(prefix=entries.TEMPORARY, dir=root)).name
        except OSError:
            name = None
        yield name


def _matches(root: pathlib.Path, patterns: Iterable[str], flag: str) -> set[str]:
    names = set()
    for pattern in patterns:
        if not entries.is_inside(name := relative(root, pattern)):
            raise ValueError(
                f"{flag} {pattern}: name a file or folder inside {root}. For data elsewhere, add a link to it first"
            )
        # As in .gitignore, a pattern such as `*.pem` excludes files at any depth.
        is_anywhere = flag == "--exclude" and "/" not in pattern
        found = (
            [name]
            if is_anywhere or os.path.lexists(root / name)
            else glob.glob(name, root_dir=root, recursive=True)
        )
        if not found and flag == "--include":
            raise ValueError(f"--include {pattern}: there is no such file or folder")
        names.update(found)
    return names


def _target(root: pathlib.Path, name: str) -> str:
    """Returns a relative target inside the directory. Others stay as typed, because links differ between hosts."""
    typed = os.path.normpath((root / name).parent / os.readlink(root / name))
    inside = relative(root, typed)
    return os.path.relpath(root / inside, (root / name).parent) if ".." not in inside.split("/") else typed

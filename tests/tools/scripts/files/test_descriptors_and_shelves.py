"""Walks by descriptor, shelves and databases have the effects and the results that they have in one process."""

import functools
import textwrap

import pytest

from tests.tools.scripts.files import folders

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

# `meet` is a collective.
SETUP = """
import gc, shelve, sqlite3
meet = lambda: tf.Variable(0.0)
def create_tree():
    for name in ("raw/a/b/1", "raw/a/22", "raw/c/333"):
        os.makedirs(os.path.dirname(name), exist_ok=True)
        Path(name).write_text(name)
    meet()
def query(statement, name="db"):
    with contextlib.closing(sqlite3.connect(name, isolation_level=None)) as db:
        return db.execute(statement).fetchall()
def walk(**options):
    return sorted(
        (parent, sorted(directories), sorted((name, os.stat(name, dir_fd=fd).st_size) for name in files))
        for parent, directories, files, fd in os.fwalk("raw", **options)
    )
"""
STEPS = {
    "a_tree_that_is_removed_later": """
        create_tree()
        see(walk(), walk(topdown=False), walk(follow_symlinks=True))
        shutil.rmtree("raw")
        """,
    "a_tree_that_changes_later": """
        create_tree()
        see(walk())
        shutil.rmtree("raw/a"), os.remove("raw/c/333"), Path("raw/a").touch(), os.mkdir("raw/new")
        see(walk())
        """,
    "a_walk_that_removes": """
        create_tree()
        for parent, directories, files, fd in os.fwalk("raw", topdown=False):
            see(parent, sorted(os.listdir(fd)), sorted((one.path, one.is_dir()) for one in os.scandir(fd)))
            for name in files:
                with open(os.open(name, os.O_RDONLY, dir_fd=fd)) as file:
                    see(file.read())
                os.unlink(name, dir_fd=fd)
            for name in directories:
                os.rmdir(name, dir_fd=fd)
        seen["a_walk_that_removes"].sort()
        """,
    # Python 3.13 and later store it in SQLite.
    "a_shelf": """
        for _ in range(2):
            for _ in range(2):
                with shelve.open("runs") as shelf:
                    shelf["count"] = shelf.get("count", 0) + 1
                    see(shelf["count"])
            meet()
        with shelve.open("runs", "r") as shelf:
            see(shelf["count"])
        """,
    "an_existing_database": """
        query("create table t (a)")
        for _ in range(2):
            meet()
            query("insert into t select count(*) from t")
            see(query("select * from t"))
        fit(on_epoch_end=lambda *_: query("insert into t values (7)"))
        see(query("select * from t"))
        """,
    "a_connection_that_stays_open": """
        query("create table t (a)"), query("pragma journal_mode = wal")
        meet()
        with contextlib.closing(sqlite3.connect("db", isolation_level=None)) as db:
            for _ in range(2):
                db.execute("insert into t select count(*) from t")
                see(query("select * from t"))
                meet()
        """,
    "connections_that_the_garbage_collector_closes": """
        for _ in range(3):
            with sqlite3.connect("db") as db:
                db.executescript("create table if not exists t (a); insert into t select count(*) from t")
                see(db.execute("select * from t").fetchall())
            del db
            RANK and gc.collect()
            meet()
        """,
    "a_database_of_a_killed_program": """
        code = "import os, sqlite3; db = sqlite3.connect('db'); db.executescript(%r); os._exit(0)"
        subprocess.run([sys.executable, "-c", code % "pragma journal_mode = wal; create table t (a)"], check=True)
        meet()
        query("insert into t values (1)")
        see(query("select * from t"))
        """,
    "a_database_that_only_the_leader_fills": """
        query("create table t (a)")
        meet()
        if RANK == 0:
            query("insert into t values (1)")
        see(query("select * from t"))
        """,
    "a_database_in_callbacks_of_batches": """
        query("create table t (a)")
        fit(on_train_batch_end=lambda batch, logs: query("insert into t values (1)"))
        see(query("select * from t"))
        """,
    "a_new_database_by_uri": """
        with contextlib.closing(sqlite3.connect(Path("a b?.db").absolute().as_uri() + "?mode=rwc", uri=True)) as db:
            db.executescript("create table if not exists t (a); insert into t values (1)")
            see(db.execute("select count(*) from t").fetchall())
        meet()
        with contextlib.closing(sqlite3.connect("file:a%20b%3F.db?mode=ro", uri=True)) as db:
            see(db.execute("select count(*) from t").fetchall())
        with contextlib.closing(sqlite3.connect("file:other?mode=memory", uri=True)) as db:
            db.execute("create table t (a)")
        """,
}
BODY = SETUP + "".join(
    f"os.mkdir('{name}'); os.chdir('{name}'){textwrap.dedent(code)}meet(); os.chdir('..')\n"
    for name, code in STEPS.items()
)


@pytest.fixture(scope="module")
def run_of(tmp_path_factory):
    return functools.cache(lambda launcher: folders.Run(tmp_path_factory.mktemp("run"), launcher, BODY))


@pytest.mark.parametrize("name", STEPS)
def test_a_step_equals_one_process(name, run_of):
    run_of("two workers").assert_equals(run_of("plain"), name)

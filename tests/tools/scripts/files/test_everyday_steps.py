"""Steps that scripts commonly take have the effects and the results that they have in one process."""

import textwrap

import pytest

from tests.support.tiers import short
from tests.tools.scripts import jobs
from tests.tools.scripts.files import folders

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

LAUNCHERS = ["two workers", "three workers", "data parallel", "mpi"]
# `meet` is a collective. `STAMP` stands for a time, which differs between workers.
SETUP = """
import fcntl, h5py, http.server, logging.handlers, multiprocessing, signal, sqlite3, threading, urllib.request
import concurrent.futures, pandas as pd, pyarrow as pa, pyarrow.parquet as pq
meet, STAMP = lambda: tf.Variable(0.0), f"12-00-0{RANK}"
def double(name):
    Path(name).write_text(2 * (text := read(name)))
    return text
"""
STEPS = {
    "replace_the_model": """
        for _ in range(2):
            fit(keras.callbacks.ModelCheckpoint("new.keras"))
            if os.path.exists("model.keras"):
                os.remove("model.keras")
            os.rename("new.keras", "model.keras")
        see(np.array_equal(keras.models.load_model("model.keras").get_weights()[0], model.get_weights()[0]))
        """,
    "rotate_a_backup": """
        for bias in (1.0, 2.0):
            model.weights[1].assign([bias])
            if os.path.exists("now.weights.h5"):
                shutil.move("now.weights.h5", "old.weights.h5")
            model.save_weights("now.weights.h5")
            meet()
        model.load_weights("old.weights.h5")
        os.remove("old.weights.h5")
        see(model.get_weights()[1])
        """,
    "export_and_move": """
        model.export("new", verbose=False)
        os.rename("new", "served")
        meet()
        served = tf.saved_model.load("served")
        see(served.serve(x).shape)
        """,
    "rescale_in_place": """
        np.save("x.npy", x)
        np.savetxt("x.txt", x)
        x.tofile("x.raw")
        meet()
        np.save("x.npy", scaled := np.load("x.npy") / 2)
        np.savetxt("x.txt", text := np.loadtxt("x.txt") / 2)
        mapped = np.memmap("x.raw", "float32", "r+")
        mapped *= 2
        mapped.flush()
        see(scaled, text, mapped.sum(), np.fromfile("x.raw", "float32").sum())
        """,
    "native_writers": """
        pq.write_table(pa.table({"a": [1]}), "t.parquet")
        for _ in range(2):
            meet()
            table = pq.read_table("t.parquet")
            pq.write_table(pa.concat_tables([table, table]), "t.parquet")
            (frame := pd.read_parquet("t.parquet") + 1).to_parquet("t.parquet")
            frame.to_csv("t.csv", mode="a", header=not os.path.exists("t.csv"))
            frame.to_parquet("parts", partition_cols=["a"])
            for _ in range(3):
                with h5py.File("log.h5", "a") as file:
                    file[str(len(file))] = 1
                    see(len(file))
            with tf.io.TFRecordWriter("draft") as writer:
                writer.write(b"record")
            os.rename("draft", "records")
            see(frame.a.tolist(), list(tf.data.TFRecordDataset("records").as_numpy_iterator()))
        tf.data.Dataset.range(3).save("parts/dataset")
        meet()
        see(len(list(Path("parts").rglob("*"))), list(tf.data.Dataset.load("parts/dataset").as_numpy_iterator()))
        meet()
        shutil.rmtree("parts")
        """,
    "stock_checkpoints": """
        step = tf.Variable(0.0)
        manager = tf.train.CheckpointManager(state := tf.train.Checkpoint(step=step), "saved", max_to_keep=1)
        for number in range(3):
            step.assign(number)
            see(manager.save())
        meet()
        step.assign(9)
        state.restore(tf.train.latest_checkpoint("saved"))
        see(step.numpy())
        """,
    "names_with_the_time": """
        os.makedirs(run := f"runs/{STAMP}")
        Path(run, "config").write_text("1")
        with contextlib.closing(sqlite3.connect(f"{run}/db")) as database:
            database.execute("create table t (a)")
        tf.raw_ops.WriteFile(filename=f"{run}/native", contents="2")
        best = keras.callbacks.ModelCheckpoint(f"{run}/best.weights.h5", save_weights_only=True)
        fit(best, keras.callbacks.TensorBoard(f"logs/{STAMP}"), keras.callbacks.CSVLogger(f"logs-{STAMP}.h5"))
        model.load_weights(f"{run}/best.weights.h5")
        Path("notes").write_text("3")
        shutil.copy("notes", run)
        os.rename("notes", f"notes-{STAMP}")
        Path("notes").write_text("4")
        os.system(f"mkdir plots-{STAMP}")
        pd.DataFrame({"a": [1]}).to_csv(f"plots-{STAMP}/table.csv")
        see(sorted(os.listdir(run)), [read(name) for name in (f"{run}/native", f"{run}/notes", f"notes-{STAMP}")])
        see(len(glob.glob("logs/*/train/*")))
        shutil.rmtree("logs")
        """,
    "links_do_not_lead_out_of_private_folders": """
        Path("data").write_text("1")
        os.mkdir(STAMP)
        os.symlink("../data", f"{STAMP}/link")
        append(f"{STAMP}/link", "2")
        with tempfile.TemporaryDirectory() as own:
            os.symlink(os.path.abspath("data"), f"{own}/link")
            append(f"{own}/link", "3")
        meet()
        see(read("data"))
        """,
    "callbacks": """
        def keep_the_last(epoch, logs):
            model.save(f"{epoch}.keras")
            append("epochs", f"{model.predict(x, verbose=0).shape}")
            if epoch:
                os.remove(f"{epoch - 1}.keras")
        def log(batch, logs):
            append("batches", f"{batch}")
            print(batch, file=held)
            see(subprocess.check_output("echo x >> commands; wc -l commands", shell=True))
        with open("held", "w") as held:
            fit(epochs=2, on_epoch_end=keep_the_last, on_train_batch_end=log)
        see(read("batches"), read("held"))
        """,
    "a_callback_ends_the_trial": """
        def prune(epoch, logs):
            append("log", "pruned")
            raise StopAsyncIteration
        try:
            fit(on_epoch_end=prune)
        except StopAsyncIteration:
            append("log", "caught")
            see(os.system("mv log old-log"))
        """,
    "rotating_log": """
        logger = logging.getLogger("mine")
        logger.addHandler(logging.handlers.RotatingFileHandler("log", maxBytes=20, backupCount=2))
        logger.propagate = False
        for number in range(12):
            logger.error("line %d", number)
            if number % 5 == 0:
                meet()
        see(read("log.1"))
        """,
    "locks": """
        import filelock
        with open("lock", "w") as lock, open(__file__) as script, filelock.FileLock("other.lock", timeout=60):
            fcntl.flock(lock, fcntl.LOCK_EX)
            see(fcntl.flock(script, fcntl.LOCK_EX | fcntl.LOCK_NB))
            fit()
        """,
    "pools": """
        names = [name for name in "abcdef" if Path(name).write_text(name)]
        with multiprocessing.get_context("fork").Pool(2) as pool:
            for _ in range(2):
                see(pool.map(double, names, 1))
                meet()
            see(pool.map(os.system, [f"echo >> {name}; exit {ord(name)}" for name in names], 1))
            see(read("a"), pool.map(os.remove, names[:2]))
        with concurrent.futures.ThreadPoolExecutor(3) as pool:
            see(list(pool.map(double, names[2:])))
        """,
    "commands": """
        first = subprocess.Popen("echo once >> log; seq 30000", shell=True, stdout=subprocess.PIPE)
        see(len(subprocess.check_output(["sort"], stdin=first.stdout)), first.wait())
        with subprocess.Popen(["tee", "-a", "log"], stdin=-1, stdout=-1, text=True, bufsize=1) as echo:
            for word in ("before", "after"):
                print(word, file=echo.stdin)
                see(echo.stdout.readline())
                meet()
        server = subprocess.Popen(["sleep", "600"], start_new_session=True)
        meet()
        see(server.poll(), os.killpg(server.pid, signal.SIGTERM), server.wait())
        for command in (["no-such-program"], ["sleep", "600"]):
            try:
                subprocess.run(command, timeout=0.01)
            except (OSError, subprocess.SubprocessError) as error:
                see(type(error))
        with tempfile.TemporaryDirectory() as own, tempfile.TemporaryFile() as output:
            subprocess.run(["cp", "log", own], check=True)
            subprocess.run(["cat", "log"], stdout=output)
            see(read(f"{own}/log"), output.seek(0), output.read())
        """,
    "downloads": """
        requests = []
        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                requests.append(self.path)
                self.send_response(200), self.end_headers(), self.wfile.write(archive)
        os.makedirs("source/unlabeled"), append("source/table", "1")
        archive = Path(shutil.make_archive("source", "zip", "source")).read_bytes()
        server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        if not os.path.exists("a"):
            shutil.unpack_archive(urllib.request.urlretrieve(url, "a.zip")[0], "a")
            os.remove("a.zip")
        if not os.path.exists("b.zip"):
            with open("b.zip", "wb") as file:
                file.write(urllib.request.urlopen(url).read())
        folder = keras.utils.get_file("c.zip", url, extract=True, cache_dir=".")
        shutil.rmtree(f"{folder}/unlabeled")
        meet()
        see(os.listdir(folder), read("a/table"), len(requests) == (0 if RANK else 3))
        shutil.rmtree("datasets")
        """,
    "a_guard_protects_what_cannot_be_seen": """
        for marker in ("db", "done"):
            if not os.path.exists(marker):
                with contextlib.closing(sqlite3.connect("db")) as database:
                    database.execute(f"create table {marker} (a)")
                Path(marker).touch()
        if not os.path.exists("native"):
            tf.raw_ops.WriteFile(filename="native", contents=STAMP)
        see(read("native"))
        """,
    "a_database_that_is_reset": """
        for _ in range(2):
            if os.path.exists("db"):
                os.remove("db")
            for _ in range(2):
                with contextlib.closing(sqlite3.connect("db")) as database:
                    pd.DataFrame({"a": [1]}).to_sql("t", database, if_exists="append")
                    see(database.execute("select count(*) from t").fetchall())
            meet()
        """,
    "native_writes_that_are_changed_later": """
        for name in ("draft", "edited"):
            tf.raw_ops.WriteFile(filename=name, contents="raw")
        os.replace("draft", "moved")
        see(double("edited"), read("edited"))
        """,
    "tests_that_guard_nothing": """
        if os.path.exists("out"):
            os.system("rm -r out")
        for number in range(9):
            if not os.path.exists(f"run-{number}"):
                break
        for name in ("out", f"run-{number}"):
            os.mkdir(name)
            tf.raw_ops.WriteFile(filename=f"{name}/native", contents="")
        see(number, isinstance(next(os.scandir()), os.DirEntry))
        """,
    "several_handles_of_a_file": """
        def fill(index):
            np.memmap("map", "float32", "r+")[index] += 1
        mapped = np.memmap("map", "float32", "w+", shape=(8,))
        for kind in (multiprocessing.get_context("fork").Pool, concurrent.futures.ThreadPoolExecutor):
            with kind(2) as pool:
                list(pool.map(fill, range(8)))
            see(mapped.tolist())
            meet()
        with h5py.File("a.h5", "w") as file:
            file["a"] = 1
            with h5py.File("a.h5") as again:
                see(list(again))
        """,
    "products_with_other_names": """
        os.mkdir("source"), append("source/a", "1\\n2\\n"), os.mkdir(STAMP)
        os.system(f"cp source/a {STAMP}; cp source/a {STAMP}.txt")
        os.rename(shutil.copytree("source", "copy"), f"{STAMP}.old")
        append(f"{STAMP}.txt", "3")
        see(read(f"{STAMP}/a"), read(f"{STAMP}.old/a"), len(os.listdir()))
        with tempfile.TemporaryDirectory() as own, open(f"{own}/out", "w") as output:
            shutil.move("source", own)
            subprocess.run(["echo", "4"], stdout=output)
            os.system(f"split -l1 {own}/source/a {own}/part; gzip {own}/source/a")
            see(sorted(os.listdir(own)), os.listdir(f"{own}/source"), read(f"{own}/out"))
        """,
    "commands_on_threads": """
        with concurrent.futures.ThreadPoolExecutor(2) as pool:
            fit(epochs=2, on_epoch_end=lambda *_: pool.submit(os.system, "echo copied >> log"))
            see(list(pool.map(os.system, [f"echo copied >> log; exit {code}" for code in range(5)])))
            with subprocess.Popen(["cat"], stdin=-1, stdout=-1, bufsize=0) as echo:
                output = pool.submit(echo.stdout.read)
                fit(on_train_batch_end=lambda batch, logs: echo.stdin.write(b"step"))
                echo.stdin.close()
                see(output.result())
        """,
    "a_file_for_each_split": """
        for split in ("train", "test"):
            Path("lines").write_text(split)
            see(list(tf.data.TextLineDataset(["lines"]).as_numpy_iterator()))
        os.remove("lines")
        """,
    "stale_bytecode": """
        import importlib, py_compile
        sys.path.append(os.getcwd())
        sys.dont_write_bytecode = False
        with leader_first():
            Path("edited.py").write_text("a = 1"), py_compile.compile("edited.py"), append("edited.py", "0")
        see(importlib.import_module("edited").a)
        meet()
        shutil.rmtree("__pycache__")
        """,
    "an_executor_that_stays_open": """
        executor = concurrent.futures.ProcessPoolExecutor(2, multiprocessing.get_context("fork"))
        names = [f"{number}" for number in range(50) if Path(f"{number}").write_text("1")]
        see(list(executor.map(read, sorted(2 * names))), double("0"))
        """,
    "saves_after_each_batch": """
        last = keras.callbacks.ModelCheckpoint("saved/last.weights.h5", save_weights_only=True, save_freq=1)
        fit(last, keras.callbacks.BackupAndRestore("backup"), epochs=2)
        trained = model.get_weights()[0]
        model.load_weights(shutil.move("saved/last.weights.h5", "."))
        see(np.array_equal(model.get_weights()[0], trained), os.listdir("saved"))
        """,
    "commands_beyond_the_limit_of_precautions": """
        versions = vars(sys.modules.get("tfdist_ext._src.tools.scripts.files.versions", see))
        usual, versions["_MAX_PRECAUTION_BYTES"] = versions.get("_MAX_PRECAUTION_BYTES"), 0
        os.mkdir("raw"), append("raw/a", "1"), append("b", "2")
        see(read("raw/a"), read("b"), subprocess.check_output("stat -c %h */a", shell=True))
        see(os.system("gzip -n b; rm -r raw"))
        versions["_MAX_PRECAUTION_BYTES"] = usual
        """,
    "reused_inodes": """
        import posix  # Its functions are not intercepted.
        append(own := f"{tempfile.mkdtemp()}/own", "2"), append("kept", "1")
        with leader_first():
            append("names", own + "\\n"), os.link("kept", link := own + ".link")
        append("a", "1"), os.link("a", "b")
        see(os.path.samefile("a", own), Path(own).samefile("a"), os.lstat("a").st_ino != os.stat(own).st_ino)
        see(os.path.samefile("a", "b"), os.path.samefile(own, own), os.path.samefile("kept", link))
        with open(own) as file:
            see(os.path.samestat(os.stat(own), os.fstat(file.fileno())))
            see([os.path.samestat(os.stat("a"), status(file.fileno())) for status in (os.fstat, os.stat)])
            see(os.fstat(fd=file.fileno()).st_mtime_ns == posix.fstat(file.fileno()).st_mtime_ns)
        found = {one.name: one.inode() for folder in (".", os.path.dirname(own)) for one in os.scandir(folder)}
        see([found[name] == os.stat(path).st_ino for name in ("a", "own") for path in ("a", own)])
        # The other workers' files get the inode of "a", as new files can once it is removed.
        for name in read("names").splitlines()[1:] if RANK == 0 else ():
            posix.unlink(name), posix.link("a", name)
        shutil.rmtree(os.path.dirname(own)), remove("a"), remove("names")
        """,
    "steps_of_the_leader": """
        if RANK == 0:
            append("log", "1")
            os.system("echo 2 >> log")
            model.save("model.keras")
        see(read("log"))
        append("log", "3")
        """,
    "exit_handlers": """
        import atexit
        atexit.register(append, log := os.path.abspath("log"), "1")
        atexit.register(subprocess.run, f"echo 2 >> '{log}'", shell=True, check=True)
        see()
        """,
}
BODY = SETUP + "".join(
    f"os.mkdir('{name}'); os.chdir('{name}'){textwrap.dedent(code)}meet(); os.chdir('..')\n"
    for name, code in STEPS.items()
)


@pytest.fixture(scope="module")
def run_of(tmp_path_factory):
    runs = {}

    def run(launcher):
        if launcher not in runs:
            runs[launcher] = folders.Run(tmp_path_factory.mktemp("run"), launcher, BODY)
        return runs[launcher]

    return run


@pytest.mark.parametrize("launcher", short(["three workers"], LAUNCHERS))
@pytest.mark.parametrize("name", STEPS)
def test_a_step_equals_one_process(name, launcher, run_of):
    run_of(launcher).assert_equals(run_of("plain"), name)


def test_repeating_the_steps_logs_no_error(run_of):
    assert "Traceback" not in jobs.succeeded(run_of("three workers").done).stderr

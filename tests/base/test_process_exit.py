"""The stages at the end of a process, and the difference between a crash and an error that was only printed."""

import subprocess
import sys
import textwrap

import pytest

pytestmark = pytest.mark.processes
HEAD = """
import atexit, code, ctypes, os, sys, threading
atexit.register(print, "early")
from tfdist_ext import errors
from tfdist_ext._src.base import process_exit
from tfdist_ext._src.base.process_exit import Stage, register
def say(stage, word):
    return register(stage, lambda: print(word))
def print_from_c():
    ctypes.pythonapi.PyRun_SimpleString(b"import absent")
"""
REPORT = """
from tfdist_ext._src.cluster.lifecycle import task_exit
task_exit.watch()
register(Stage.NOTIFY_PEERS, lambda: print(process_exit.code(), type(process_exit.uncaught_error()).__name__))
"""
UNCHAINED = "sys.excepthook = lambda *_: None\n"
HARMLESS = {
    "c_code": "print_from_c()",
    "hook_call": "try: raise errors.PeerLostError('')\nexcept Exception: sys.excepthook(*sys.exc_info())",
    "console": "sys.stdout = sys.stderr; code.interact(); sys.stdout = sys.__stdout__",
    "post_mortem": "try: 1 / 0\nexcept Exception: code.InteractiveInterpreter().showtraceback()",
    "exit_handler": "atexit.register(print_from_c)",
    "replaced_hook": UNCHAINED + "print_from_c()",
    "c_thread": "import _thread, time\n_thread.start_new_thread(ctypes.pythonapi.PyRun_SimpleString, (b'1 / 0',))\n"
    "while not hasattr(sys, 'last_traceback') or _thread._count(): time.sleep(0.01)",
    "pytest": "import pathlib, pytest; pathlib.Path('test_a.py').write_text('def test(): assert 0')\n"
    "os.environ['PYTEST_DISABLE_PLUGIN_AUTOLOAD'] = '1'; os.environ.pop('PYTEST_ADDOPTS', None)\n"
    "assert pytest.main(['-p', 'no:terminal', 'test_a.py']) == 1 and sys.last_value",
}
ENDINGS = {
    "success": ("", 0, "NoneType"),
    "lost_peer": ("raise errors.PeerLostError('')", 84, "PeerLostError"),
    "exit": ("sys.exit(3)", 3, "NoneType"),
    "crash": ("try: {}[0]\nfinally: pass", 1, "KeyError"),
}


@pytest.fixture
def run(tmp_path):
    """Returns a function that runs a program, and returns its exit code, its printed words and its errors."""

    def run(source, arguments=("program.py",), typed="1 / 0\n"):
        (tmp_path / "program.py").write_text(HEAD + textwrap.dedent(source))
        ended = subprocess.run(
            [sys.executable, *arguments],
            cwd=tmp_path,
            input=typed,
            capture_output=True,
            text=True,
            timeout=120,
        )
        return ended.returncode, " ".join(ended.stdout.split()), ended.stderr

    return run


def test_stages_follow_all_handlers_and_survive_failures(run):
    status, words, printed = run("""
        for stage in sorted(Stage, key=lambda stage: stage.name):
            say(stage, stage.name)
            register(stage, lambda: 1 / 0)
            register(stage, sys.exit)
        atexit.register(print, "late")
        assert "tensorflow" not in sys.modules
        """)
    assert words == "late early FINISH_SAVES STOP_WORK DECIDE_CODE NOTIFY_PEERS AWAIT_PEERS CLOSE LEAVE"
    assert (status, printed.count("ZeroDivisionError")) == (0, 7)


@pytest.mark.parametrize(
    "ending",
    [
        "register(Stage.DECIDE_CODE, lambda: process_exit.set_code(5))",
        "try: process_exit.exit_without_unwinding(5)\nfinally: print('unwound')",
        "threading.Thread(target=process_exit.exit_without_unwinding, args=[5]).start(); threading.Event().wait(300)",
    ],
)
def test_a_changed_code_skips_no_handler_and_no_action(run, ending):
    assert run(REPORT + "say(Stage.LEAVE, 'left')\n" + ending) == (5, "early 5 NoneType left", "")


def test_an_action_runs_once_and_may_be_registered_during_the_exit(run):
    assert run("""
        def handler():
            close = say(Stage.CLOSE, "closed")
            close(), close()
            register(Stage.LEAVE, lambda: say(Stage.FINISH_SAVES, "saved"))
        atexit.register(handler)
        """) == (0, "closed early saved", "")


@pytest.mark.parametrize(("start", "of_child"), [("pass", "early child"), ("atexit._clear()", "child")])
def test_a_forked_child_runs_only_its_own_actions(run, start, of_child):
    assert run(f"""
        from tfdist_ext.cluster import resolve
        from tfdist_ext._src.cluster.servers import shutdown
        shutdown._tell = lambda *_: print("notified") or True
        os.environ["TF_CONFIG"] = '''{{"task": {{"type": "chief", "index": 0}},
            "cluster": {{"chief": ["localhost:1"], "worker": ["localhost:2"]}}}}'''
        shutdown.tell_of_shutdown_at_exit(resolve())
        close = say(Stage.CLOSE, "parent")
        process_exit.before_existing_handlers(lambda: print("ahead"))
        if os.fork() == 0:
            sys.stderr = sys.stdout
            {start}
            close()
            say(Stage.CLOSE, "child")
        else:
            os.wait()
        """)[:2] == (0, f"{of_child} ahead early notified parent")


@pytest.mark.parametrize("kind", HARMLESS)
@pytest.mark.parametrize(
    "ending",
    ["success", "lost_peer", *(pytest.param(one, marks=pytest.mark.full) for one in ("exit", "crash"))],
)
def test_a_printed_error_does_not_change_the_outcome(run, kind, ending):
    source, expected, name = ENDINGS[ending]
    status, words, printed = run(
        f"{REPORT}process_exit.format_errors(lambda *_: None)\n{HARMLESS[kind]}\n{source}"
    )
    assert (status, words) == (expected, f"early {expected} {name}"), printed


@pytest.mark.parametrize("arguments", [["program.py"], ["-m", "program"], ["-c", "import program"]])
def test_a_translated_crash_is_seen_without_the_hook_and_files_are_flushed(run, arguments, tmp_path):
    source = REPORT + "process_exit.translate_errors(lambda error: errors.PeerLostError(''))\n" + UNCHAINED
    source += "sys.log = open('log', 'w'); sys.log.write('text'); 1 / 0"
    assert run(source, arguments) == (84, "early 84 PeerLostError", "")
    assert (tmp_path / "log").read_text() == "text"


@pytest.mark.parametrize(
    ("source", "status", "words"),
    [
        (REPORT + "sys.excepthook = lambda *_: sys.exit(7)\n{}[0]", 7, "7 KeyError"),
        (REPORT + "sys.excepthook = lambda *_: sys.exit(0)\n{}[0]", 0, "0 NoneType"),
        (REPORT + "raise KeyboardInterrupt", -2, "130 KeyboardInterrupt"),
        (f"sys.exit(exec({REPORT!r}) or 3)", 3, "3 NoneType"),
    ],
    ids=["hook_fails", "hook_succeeds", "interrupt", "result_of_main"],
)
def test_the_program_keeps_its_code(run, source, status, words):
    assert run(source)[:2] == (status, f"early {words}")


def test_an_error_before_a_prompt_ends_nothing(run):
    assert run(REPORT + "1 / 0", ["-i", "program.py"], typed="")[:2] == (0, "early 0 NoneType")


@pytest.mark.parametrize(("job", "expected"), [("print('saved')", (0, "saved 0")), ("1 / 0", (1, "1"))])
def test_a_save_of_an_exit_handler_ends_before_the_peers_are_notified(run, preloaded_python, job, expected):
    source = f"""
        from tfdist_ext._src.checkpoint.workers import background
        has_begun = threading.Event()
        @atexit.register
        def save():
            background.BackgroundWriter(0).submit(lambda: has_begun.wait(60) and {job})
            register(Stage.FINISH_SAVES, has_begun.set)
        """
    status, words, printed = run(REPORT + textwrap.dedent(source))
    if "can't create new thread" in printed:
        pytest.skip("This Python starts no thread in an exit handler.")
    assert (status, words) == (expected[0], f"early {expected[1]} NoneType"), printed

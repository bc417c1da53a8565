"""Random file operations around and within `fit` leave the files of one process, and all workers see what it saw."""

import random
import textwrap

import pytest

from tests.tools.scripts.files import folders

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

FILES = ["a", "b", "c", "d/a", "d/b", "e/a", "d/e/a"]
DIRECTORIES = ["d", "e", "d/e"]
# `f` and `g` are files, `d` and `e` directories, and `n` is a number. Operations may fail.
OPERATIONS = [
    "Path('{f}').write_text('{n}')",
    "append('{f}', '{n}')",
    "see(read('{f}'))",
    "see(text := read('{f}')); Path('{f}').write_text(text[::-1] + '{n}')",
    "with open('{f}', 'r+') as file:\n    see(file.read()); file.write('{n}')",
    "with open('{f}', 'a+') as file:\n    file.write('{n}'); file.seek(0); see(file.read())",
    "with open('{f}', 'a') as file:\n    see(file.tell()); file.flush(); see(read('{f}')); file.write('{n}')",
    "with open('{f}', 'x') as file:\n    file.write('{n}')",
    "os.truncate('{f}', 2)",
    "os.chmod('{f}', 0o700)",
    "if os.path.exists('{f}'):\n    remove('{f}'); see('removed')",
    "if not os.path.exists('{f}'):\n    Path('{f}').write_text(str(random.random()))",
    "if os.path.exists('{g}'):\n    os.remove('{g}')\nos.rename('{f}', '{g}')",
    "os.replace('{f}', '{g}')",
    "os.link('{f}', '{g}')",
    "see(shutil.copy2('{f}', '{g}'))",
    "see(shutil.move('{f}', '{d}/'))",
    "if os.path.isdir('{d}'):\n    see(shutil.move('{d}', '{e}'))",
    "os.makedirs('{d}', exist_ok=True)",
    "os.mkdir('{d}')",
    "shutil.rmtree('{d}', ignore_errors=True); os.makedirs('{d}')",
    "shutil.copytree('{d}', 'copy', dirs_exist_ok=True); see(read('copy/a'))",
    "Path('latest').unlink(missing_ok=True); os.symlink('{d}', 'latest')",
    "see(os.readlink('latest'), read('latest/a')); append('latest/a', '{n}')",
    "see(sorted(map(str, Path().rglob('*'))), os.path.getsize('{f}'))",
    "for name in random.sample(sorted(glob.glob('{d}/?')), 1):\n    see(name); os.rename(name, 'held-out-{n}')",
    "with contextlib.chdir('{d}'):\n    append('a', '{n}'); text = read('a') + read('../a')\nsee(text)",
    "with tempfile.NamedTemporaryFile('w', dir='.', delete=False) as file:\n    file.write('{n}')\n"
    "os.replace(file.name, 'a')",
    "with tempfile.TemporaryDirectory() as own:\n    see(read(shutil.move('{f}', own)))",
    "shutil.make_archive('x', 'zip', '{d}')",
    "with zipfile.ZipFile('x.zip', 'a') as file:\n    file.write('{f}', 'n{n}'); see(sorted(file.namelist()))",
    "shutil.unpack_archive('x.zip', '{d}'); os.remove('x.zip')",
    "with tarfile.open('x.tar', 'w') as file:\n    file.add('{d}')",
    "with tarfile.open('x.tar') as file:\n    file.extractall(); see(sorted(file.getnames()))",
    "n = 0\nwhile os.path.exists(f'run-{{n}}'):\n    n += 1\n"
    "os.mkdir(f'run-{{n}}'); append(f'run-{{n}}/a', 'x'); see(n)",
    "see(name := f'try-{{len(glob.glob(\"try-*\"))}}'); os.mkdir(name)",
    "see(os.system('echo {n} >> {f}'))",
    "see(os.system('rm -r {d} && mkdir {d}'))",
    "see(os.system('for name in ?; do echo {n} >> $name; done'))",
    "see(subprocess.run(['mv', '{f}', '{g}'], capture_output=True, text=True))",
    "see(subprocess.check_output('cat {f} && rm {f}', shell=True))",
    "with os.popen('ls; sed -i s/1/11/ {f}') as pipe:\n    see(list(pipe))",
    "with gfile.GFile('{f}', 'a') as file:\n    file.write('{n}')",
    "see(text := gfile.GFile('{f}').read()); tf.io.write_file('{f}', text + '{n}')",
    "if gfile.exists('{f}'):\n    gfile.rename('{f}', '{g}', overwrite=True)",
    "gfile.copy('{f}', '{g}'); gfile.remove('{f}')",
    "see(sorted(gfile.listdir('{d}')), sorted(gfile.glob('{d}/*'))); gfile.rmtree('{d}'); gfile.makedirs('{e}')",
]
START = "os.makedirs('d/e'); os.mkdir('e'); see([append(name, name) for name in {}])"
NUM_FOLDERS = 25


def generate(seed):
    """Returns a script with independent operations in each of several folders, which share the calls of `fit`."""
    dice, lines = random.Random(seed), []
    for part in range(7):
        lines.append(f"def part_{part}(*_):")
        for folder in range(NUM_FOLDERS):
            lines += [
                f"    os.makedirs('{folder}', exist_ok=True)",
                f"    with contextlib.chdir('{folder}'):",
            ]
            steps = [] if part else [START.format(dice.sample(FILES, 5))]
            for template in dice.choices(OPERATIONS, k=dice.randint(1, 8)):
                (f, g), (d, e) = dice.sample(FILES, 2), dice.sample(DIRECTORIES, 2)
                steps.append(template.format(f=f, g=g, d=d, e=e, n=dice.randrange(1000)))
            for step in steps:
                guarded = (
                    f"try:\n{textwrap.indent(step, '    ')}\nexcept Exception as error:\n    see(type(error))"
                )
                lines.append(textwrap.indent(guarded, " " * 8))
    calls = "part_0(); fit(); part_1(); fit(epochs=2, on_epoch_begin=part_2, on_epoch_end=part_3); part_4(); "
    return "\n".join([*lines, calls + "fit(on_train_end=part_5); part_6()"])


CASES = [(0, "two workers"), (1, "three workers"), (2, "data parallel")]
MORE = [(seed, ["two workers", "three workers", "data parallel", "mpi"][seed % 4]) for seed in range(3, 23)]


@pytest.mark.ci_cases("2-data parallel")
@pytest.mark.parametrize(
    ("seed", "launcher"), [*CASES, *(pytest.param(*case, marks=pytest.mark.full) for case in MORE)]
)
def test_the_folder_ends_as_with_one_process(seed, launcher, tmp_path):
    plain, run = (folders.Run(tmp_path / name, name, generate(seed)) for name in ("plain", launcher))
    for folder in range(NUM_FOLDERS):
        run.assert_equals(plain, str(folder))
    assert "leader's files" not in run.done.stderr

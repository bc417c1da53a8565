"""Writes what `train --hosts one --copy --checkpoints run-1` leaves on a host when it is killed. Needs an `SshLab`."""

import json
import pathlib
import shutil
import subprocess
import sys

from tests.support import ssh_lab

SCRIPT = """\
import json, os, time

import keras
import numpy as np

keras.config.set_floatx("float64")
keras.config.set_dtype_policy("float64")


class Progress(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs=None):
        step = int(self.model.optimizer.iterations)
        print("step", step, flush=True)
        if step == int(os.environ.get("CRASH", 0)):
            time.sleep(3)
            os._exit(9)


x = np.random.normal(size=(96, 4))
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4, "tanh"), keras.layers.Dense(1)])
model.compile(keras.optimizers.SGD(0.0625, momentum=0.5), "mse")
callbacks = [keras.callbacks.CSVLogger("history.csv"), Progress()]
model.fit(x, x.sum(axis=1), batch_size=12, epochs=4, verbose=0, callbacks=callbacks)
print("RESULT", json.dumps(np.concatenate([one.ravel() for one in model.get_weights()]).tolist()))
"""


def main(target):
    with ssh_lab.SshLab(["desk", "one"]) as lab:
        (lab.disk("desk") / "project").mkdir()
        (lab.disk("desk") / "project/train.py").write_text(SCRIPT)

        def train(*flags):
            command = ["tfdist-ext", "train", "--hosts", "one", "--copy", "--seed", "1", *flags, "train.py"]
            return lab.start("desk", command, "project", stdout=subprocess.PIPE, text=True).communicate()[0]

        train("--checkpoints", "run-1", "--checkpoint-every", "10", "--env", "CRASH=22")
        shutil.copytree(lab.disk("one") / ".cache/tfdist_ext/copies", target / "copies")
        weights = json.loads(train().partition("RESULT ")[2])
    (target / "uninterrupted.json").write_text(json.dumps(weights))


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]))

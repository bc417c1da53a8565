"""A screenshot of the run report for the simulated records of three workers, one of which is slow."""

import os
import pathlib
import shutil
import subprocess
import tempfile
import time

from PIL import Image, ImageOps

from tests.tools.diagnostics import recorded
from tfdist_ext._src.tools.diagnostics.report import run_page
from tfdist_ext._src.tools.diagnostics.report.summary import summary_of

BROWSER = next(filter(shutil.which, ["chromium", "chromium-browser", "google-chrome"]), None)
_FLAGS = (
    # Chromium's sandbox does not start as root or in a container. The page is our own and has no scripts.
    "--headless --no-sandbox --disable-gpu --disable-background-networking --disable-component-update "
    "--hide-scrollbars --window-size=800,1000 --force-device-scale-factor=2 --screenshot=report.png"
)


def write(path):
    if BROWSER is None:
        raise SystemExit(f"{path.name} needs Chromium or Chrome on the PATH.")
    # The finding has a time of day.
    os.environ["TZ"] = "UTC"
    time.tzset()
    page = run_page.page(summary_of(recorded.steps(slow=1, factor=3.0)))
    top = page[: page.index("<h2>Step time over the run")]
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        report = pathlib.Path(directory, "report.html")
        report.write_text(top)
        command = [BROWSER, *_FLAGS.split(), f"--user-data-dir={directory}", report.as_uri()]
        subprocess.run(command, cwd=directory, check=True, capture_output=True, timeout=300)
        image = Image.open(report.with_suffix(".png")).convert("RGB")
    bottom = ImageOps.invert(image).getbbox()[3]
    image.crop((0, 0, image.width, bottom + 40)).quantize(128).save(path, optimize=True)

"""Records why the step check was skipped, for the reports on papers and models."""

import contextlib
from unittest import mock

from tfdist_ext._src.step.check import check


@contextlib.contextmanager
def recording_skips():
    """Yields a list that receives the method and the reason of each data-parallel step that runs unchecked."""
    skips, original = [], check.report_skipped

    def report(model, method, verdict, reason):
        if check.applies_to(model, method) and not verdict.needs_whole_batch:
            skips.append(f"{method}: {reason}")
        original(model, method, verdict, reason)

    with mock.patch.object(check, "report_skipped", report):
        yield skips

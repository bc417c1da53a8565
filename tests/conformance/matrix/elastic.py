"""A layout of elastic workers in which worker 0 never starts, and collectives of the others keep failing.

A collective fails on one worker either before it takes part, so that all repeat the step, or after the others have
their result, so that it replays the step from their log.
"""

import functools
import random

import tensorflow as tf

import tfdist_ext
from tfdist_ext._src.collectives.elastic import membership
from tfdist_ext._src.collectives.elastic.active_group import ActiveGroup

LAYOUT = "elastic"
FAULTS_PER_COLLECTIVE = 0.04

# A process keeps its elastic job, and with it the cluster of its first case.
cluster = functools.cache(tfdist_ext.cluster.resolve)


def is_absent():
    return cluster().rank == 0


def strategy():
    membership.START_GRACE_SECONDS = 0
    # Small buckets, so that a step can fail between two of them.
    options = tf.distribute.experimental.CommunicationOptions(bytes_per_pack=128)
    created = tfdist_ext.MultiWorkerMirroredStrategy(
        cluster(), options, elastic=tfdist_ext.Elastic(min_workers=3)
    )
    inject_faults(created.elastic_job.session)
    return created


@functools.cache
def inject_faults(session):
    chance, watched, failed = random.Random(session.group.rank), ActiveGroup._watched, set()

    def failing(self, future):
        if len(self.workers) > 1 and session.count not in failed and chance.random() < FAULTS_PER_COLLECTIVE:
            failed.add(session.count)
            if chance.random() < 0.7:
                future.result()
            error = session.members._table.last_failure = tfdist_ext.PeerLostError("An injected fault.")
            raise error
        return watched(self, future)

    ActiveGroup._watched = failing

"""Makes TensorFlow find a local TPU, whose core `i` keeps its variables and inputs on the logical device `CPU:i`."""

import functools

import tensorflow as tf
from tensorflow.python.distribute import tpu_strategy
from tensorflow.python.eager import context
from tensorflow.python.tpu import topology, tpu, tpu_strategy_util, tpu_system_metadata

from tests.support.tpu_emulator import replication
from tests.support.tpu_emulator.lowering import HOST

Resolver = tf.distribute.cluster_resolver.TPUClusterResolver
_installed_cores = 0


def install(cores: int) -> None:
    """See `emulator.install`."""
    global _installed_cores
    if cores < 1:
        raise ValueError(f"A TPU has at least one core, not {cores}.")
    if cores == _installed_cores:
        return
    if _installed_cores:
        raise RuntimeError(f"{_installed_cores} cores are installed already. Select fewer with `resolver`.")
    if context.context()._context_handle is not None:
        raise RuntimeError(
            "TensorFlow has initialized its devices. Call `emulator.install` before the first operation."
        )
    (cpu,) = tf.config.list_physical_devices("CPU")
    tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * cores)
    _installed_cores = cores

    _list_cores("list_physical_devices", tf.config.PhysicalDevice, "/physical_device")
    _list_cores("list_logical_devices", tf.config.LogicalDevice, "/device")
    # Every name means the local TPU. The original looks up other names on the network.
    create_resolver = Resolver.__init__
    Resolver.__init__ = lambda self, tpu=None, *_, **__: create_resolver(self, "local")
    Resolver.emulated_cores = cores
    Resolver.get_tpu_system_metadata = _metadata
    Resolver.num_accelerators = lambda self, *_, **__: {"TPU": self.emulated_cores}
    tpu_strategy_util.initialize_tpu_system_impl = _initialize
    tpu_strategy_util.shutdown_tpu_system_impl = lambda *_: None
    topology._tpu_device_name = lambda job, task, device: f"{HOST}/device:CPU:{device}"
    _place_cores_on_cpus()
    tpu.replicate = functools.partial(replication.replicate, tpu.replicate)


def resolver(cores: int | None) -> Resolver:
    """See `emulator.resolver`."""
    if not _installed_cores:
        raise RuntimeError("There is no emulated TPU. Call `emulator.install` first.")
    made = Resolver("local")
    if cores is not None:
        if not 1 <= cores <= _installed_cores:
            raise ValueError(f"The emulated TPU has 1 to {_installed_cores} cores, not {cores}.")
        made.emulated_cores = cores
    return made


def _list_cores(method, kind, prefix):
    original = getattr(context.Context, method)
    cores = [kind(f"{prefix}:TPU:{core}", "TPU") for core in range(_installed_cores)]

    def with_cores(self, device_type=None):
        return original(self, device_type) + (cores if device_type in (None, "TPU") else [])

    setattr(context.Context, method, with_cores)


def _metadata(self):
    cores = self.emulated_cores
    devices = [tf.config.LogicalDevice(f"{HOST}/device:TPU:{core}", "TPU") for core in range(cores)]
    return tpu_system_metadata.TPUSystemMetadata(cores, 1, cores, None, devices)


def _initialize(cluster_resolver, _):
    cluster_resolver = cluster_resolver or Resolver()
    cores = cluster_resolver.emulated_cores
    made = topology.Topology(
        mesh_shape=[cores, 1, 1, 1], device_coordinates=[[[core, 0, 0, 0] for core in range(cores)]]
    )
    cluster_resolver.set_tpu_topology(made.serialized())
    return made


def _place_cores_on_cpus():
    create = tpu_strategy.TPUExtended.__init__

    @functools.wraps(create)
    def create_on_cpus(self, *args, **kwargs):
        create(self, *args, **kwargs)
        for names in [*self._tpu_devices, *self._device_input_worker_devices.values()]:
            names[:] = [name.replace("device:TPU:", "device:CPU:") for name in names]

    tpu_strategy.TPUExtended.__init__ = create_on_cpus

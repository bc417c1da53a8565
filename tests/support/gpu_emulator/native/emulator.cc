// Devices of type "GPU" for the CUDA build of TensorFlow on x86-64 Linux. This is the only compilation unit.
//
// TensorFlow's own: the GPU kernel registry, the placer, partitioning, copies, the rules for resources, and the
// collective runtime down to the call of NCCL. Replaced: device code, XLA's target and NCCL.
#include <dlfcn.h>
#include <sys/mman.h>

#include "kernels.h"
#include "nccl.h"

using namespace emulator;

namespace tensorflow {
std::unique_ptr<NcclCommunicatorInterface> MaybeCreateNcclCommunicator(const ConfigProto&);
struct GPUUtil {
  static decltype(CopyBetween) DeviceToDeviceCopy;
};
}  // namespace tensorflow

// Makes a function of this process jump to another.
static void Redirect(void* from, void* to) {
  char jump[14] = {'\xff', '\x25'};
  memcpy(jump + 6, &to, 8);
  void* page = reinterpret_cast<void*>(reinterpret_cast<uintptr_t>(from) & ~uintptr_t{4095});
  mprotect(page, 8192, PROT_READ | PROT_WRITE | PROT_EXEC);
  memcpy(from, jump, sizeof jump);
}

// The server of a task wraps its devices in TensorFlow's RenamedDevice, which has to pose as a CPU too.
static const string& TypeOfWrapper(const Device* device) {
  static const string cpu = DEVICE_CPU;
  return poses_as_cpu ? cpu : device->attributes().device_type();
}

static void LetWrappersPose() {
  for (const char* library : {"libtensorflow_framework.so.2", "libtensorflow_cc.so.2"})
    Redirect(dlsym(dlopen(library, RTLD_NOW | RTLD_NOLOAD), "_ZNK10tensorflow6Device11device_typeB5cxx11Ev"),
             reinterpret_cast<void*>(&TypeOfWrapper));
}

// Must be called before TensorFlow creates its devices. Further calls do nothing.
extern "C" void install() {
  static bool is_installed = false;
  if (std::exchange(is_installed, true)) return;
  has_gpu_numerics = GetEnv("EMULATED_NUMERICS") == "1";
  ReplaceGpuKernels();
  LetWrappersPose();
  DeviceFactory::Register(DEVICE_GPU, std::make_unique<Gpus>(), DeviceFactory::DevicePriority(DEVICE_GPU) + 1, false);
  DeviceFactory::Register(DEVICE_CPU, std::make_unique<Cpus>(), DeviceFactory::DevicePriority(DEVICE_CPU) + 1, false);
  Redirect(reinterpret_cast<void*>(&GPUUtil::DeviceToDeviceCopy), reinterpret_cast<void*>(&CopyBetween));
  Redirect(reinterpret_cast<void*>(&MaybeCreateNcclCommunicator), reinterpret_cast<void*>(&MakeNccl));
}

extern "C" void set_numerics(bool is_on) { has_gpu_numerics = is_on; }

// Turns the log on or off, and returns what it held.
extern "C" const char* take_log(bool keep_logging) {
  static string taken;
  Lock lock(log_mutex);
  taken = std::exchange(events, "");
  is_logging = keep_logging;
  return taken.c_str();
}

// The devices and their factories.
#pragma once

#include "absl/strings/str_format.h"
#include "absl/strings/str_split.h"
#include "memory.h"
#include "numerics.h"
#include "tensorflow/core/common_runtime/threadpool_device.h"
#include "tensorflow/core/public/session_options.h"

namespace emulator {

// XLA asks the device for its type, to choose the compiler.
thread_local bool poses_as_cpu = false;
struct PosingAsCpu {
  const bool before;
  explicit PosingAsCpu(bool is_on = true) : before(std::exchange(poses_as_cpu, is_on)) {}
  explicit PosingAsCpu(OpKernel* kernel) : PosingAsCpu(strstr(typeid(*kernel).name(), "Xla") != nullptr) {}
  ~PosingAsCpu() { poses_as_cpu = before; }
};

// Has the format of a real GPU's description, in which the bus ID identifies the GPU on its host.
string Describe(int visible, int physical) {
  return absl::StrFormat("device: %d, name: Emulated GPU, pci bus id: 0000:%02x:00.0, compute capability: 8.0", visible,
                         physical + 1);
}

class Gpu : public LocalDevice {
 public:
  Gpu(const SessionOptions& options, const string& name, int visible, int physical)
      : LocalDevice(options, BuildDeviceAttributes(name, DEVICE_GPU, Bytes(16LL << 30), {}, Describe(visible, physical))) {
    info_.default_context = new Copier;
    info_.gpu_id = physical;
    set_tensorflow_accelerator_device_info(&info_);
  }
  const string& device_type() const override {
    static const string cpu = DEVICE_CPU;
    return poses_as_cpu ? cpu : LocalDevice::device_type();
  }
  Allocator* GetAllocator(AllocatorAttributes attributes) override {
    return attributes.on_host() ? cpu_allocator() : memory_;
  }
  Status TryGetDeviceContext(DeviceContext** context) override {
    (*context = info_.default_context)->Ref();
    return {};
  }
  Status MakeTensorFromProto(const TensorProto& proto, const AllocatorAttributes attributes, Tensor* tensor) override {
    Tensor parsed(proto.dtype());
    if (!parsed.FromProto(GetAllocator(attributes), proto)) return absl::InvalidArgumentError("Bad tensor");
    if (!attributes.on_host() && proto.dtype() != DT_VARIANT && !DMAHelper::CanUseDMA(&parsed))
      return absl::InternalError(StrCat("A ", DataTypeString(proto.dtype()), " constant cannot be on a GPU"));
    *tensor = parsed;
    return {};
  }
  void CopyTensorInSameDevice(const Tensor* from, Tensor* to, const DeviceContext*, StatusCallback done) override {
    done(Copy("within", this, from, to));
  }
  Status Sync() override { return {}; }
  void Compute(OpKernel* kernel, OpKernelContext* context) override {
    LogKernel(this, kernel, context);
    PosingAsCpu scope(kernel);
    const auto inputs = context->params()->inputs;
    Replacements replacements = WithGpuNumerics(kernel, context);
    if (replacements.empty()) return kernel->Compute(context);
    std::vector<TensorValue> values(inputs.begin(), inputs.end());
    for (auto& [index, tensor] : replacements) values[index] = TensorValue(&tensor);
    context->params()->inputs = values;
    kernel->Compute(context);
    context->params()->inputs = inputs;
  }
  void ComputeAsync(AsyncOpKernel* kernel, OpKernelContext* context, AsyncOpKernel::DoneCallback done) override {
    LogKernel(this, kernel, context);
    PosingAsCpu scope(kernel);
    kernel->ComputeAsync(context, std::move(done));
  }

 private:
  AcceleratorDeviceInfo info_;
  Memory* memory_ = new Memory;  // Tensors may outlive the device.
};

// The usual CPU device, with its kernels in the event log.
struct Cpu : ThreadPoolDevice {
  using ThreadPoolDevice::ThreadPoolDevice;
  void Compute(OpKernel* kernel, OpKernelContext* context) override {
    LogKernel(this, kernel, context);
    ThreadPoolDevice::Compute(kernel, context);
  }
  void ComputeAsync(AsyncOpKernel* kernel, OpKernelContext* context, AsyncOpKernel::DoneCallback done) override {
    LogKernel(this, kernel, context);
    ThreadPoolDevice::ComputeAsync(kernel, context, std::move(done));
  }
};

// The numbers in a list such as "0,2", or all below `count` if it is empty.
std::vector<int> Selected(const string& list, int count) {
  std::vector<int> numbers;
  for (auto part : absl::StrSplit(list, ',', absl::SkipEmpty())) numbers.push_back(std::stoi(string(part)));
  for (int i = 0; list.empty() && i < count; ++i) numbers.push_back(i);
  return numbers;
}

std::vector<int> PhysicalGpus() {
  const char* visible = getenv("CUDA_VISIBLE_DEVICES");
  if (visible && (!*visible || *visible == '-')) return {};
  const int count = std::stoi(GetEnv("EMULATED_GPUS", "0"));
  auto gpus = Selected(visible ? visible : "", count);
  // As in CUDA, the list ends before the first GPU that does not exist.
  gpus.erase(std::find_if(gpus.begin(), gpus.end(), [&](int gpu) { return gpu < 0 || gpu >= count; }), gpus.end());
  return gpus;
}

int Count(const SessionOptions& options, const char* type, int otherwise) {
  const auto& counts = options.config.device_count();
  return counts.count(type) ? counts.at(type) : otherwise;
}

struct Gpus : DeviceFactory {
  Status ListPhysicalDevices(std::vector<string>* names) override {
    for (size_t i = 0; i < PhysicalGpus().size(); ++i) names->push_back(StrCat("/physical_device:GPU:", i));
    return {};
  }
  Status GetDeviceDetails(int, std::unordered_map<string, string>* details) override {
    *details = {{"device_name", "Emulated GPU"}, {"compute_capability", "8.0"}};
    return {};
  }
  Status CreateDevices(const SessionOptions& options, const string& prefix,
                       std::vector<std::unique_ptr<Device>>* devices) override {
    const auto physical = PhysicalGpus();
    const auto& config = options.config.gpu_options();
    const auto& splits = config.experimental().virtual_devices();
    auto visible = Selected(config.visible_device_list(), physical.size());
    visible.resize(std::min<int>(visible.size(), Count(options, "GPU", INT_MAX)));
    for (int i = 0, number = 0; i < int(visible.size()); ++i)
      for (int parts = splits.empty() ? 1 : std::max(1, splits[i].memory_limit_mb_size()); parts; --parts)
        devices->emplace_back(
            new Gpu(options, StrCat(prefix, "/device:GPU:", number++), visible[i], physical.at(visible[i])));
    return {};
  }
};

struct Cpus : DeviceFactory {
  Status ListPhysicalDevices(std::vector<string>* names) override {
    names->push_back("/physical_device:CPU:0");
    return {};
  }
  Status CreateDevices(const SessionOptions& options, const string& prefix,
                       std::vector<std::unique_ptr<Device>>* devices) override {
    for (int i = 0; i < Count(options, "CPU", 1); ++i)
      devices->emplace_back(new Cpu(options, StrCat(prefix, "/device:CPU:", i), Bytes(256 << 20), {}, cpu_allocator()));
    return {};
  }
};

}  // namespace emulator

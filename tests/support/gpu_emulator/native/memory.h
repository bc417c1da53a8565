// GPU memory, which is host memory with statistics, and the copies to, from and between GPUs.
#pragma once

#include <map>

#include "event_log.h"

namespace emulator {

class Memory : public Allocator {
 public:
  string Name() override { return "emulated_gpu"; }
  void* AllocateRaw(size_t alignment, size_t bytes) override {
    char* data = static_cast<char*>(cpu_allocator()->AllocateRaw(alignment, bytes));
    Lock lock(mutex_);
    live_[data] = bytes;
    stats_.peak_bytes_in_use = std::max(stats_.peak_bytes_in_use, stats_.bytes_in_use += bytes);
    return data;
  }
  void DeallocateRaw(void* data) override {
    {
      Lock lock(mutex_);
      stats_.bytes_in_use -= live_[static_cast<char*>(data)];
      live_.erase(static_cast<char*>(data));
    }
    cpu_allocator()->DeallocateRaw(data);
  }
  std::optional<AllocatorStats> GetStats() override {
    Lock lock(mutex_);
    return stats_;
  }
  bool ClearStats() override {
    Lock lock(mutex_);
    stats_.peak_bytes_in_use = stats_.bytes_in_use;
    return true;
  }

 private:
  std::mutex mutex_;
  std::map<char*, size_t> live_;
  AllocatorStats stats_;
};

Status Copy(const string& kind, const Device* device, const Tensor* from, Tensor* to, absl::string_view edge = "") {
  if (!DMAHelper::CanUseDMA(from))
    return absl::InternalError(StrCat("A ", DataTypeString(from->dtype()), " tensor cannot be copied to or from a GPU"));
  if (from->TotalBytes()) memcpy(DMAHelper::base(to), DMAHelper::base(from), from->TotalBytes());
  Log(kind, device, DataTypeString(from->dtype()), string(edge), from->TotalBytes());
  return {};
}

struct Copier : DeviceContext {
  void CopyCPUTensorToDevice(const Tensor* from, Device* device, Tensor* to, StatusCallback done, bool) const override {
    done(Copy("to device", device, from, to));
  }
  void CopyDeviceTensorToCPU(const Tensor* from, absl::string_view edge, Device* device, Tensor* to,
                             StatusCallback done) override {
    done(Copy("to host", device, from, to, edge));
  }
  void CopyTensorInSameDevice(const Tensor* from, Device* device, Tensor* to, StatusCallback done) const override {
    done(Copy("within", device, from, to));
  }
  Status ThenExecute(Device*, stream_executor::Stream*, std::function<void()> function) override {
    function();
    return {};
  }
};

void CopyBetween(DeviceContext*, DeviceContext*, Device* source, Device*, AllocatorAttributes, AllocatorAttributes,
                 const Tensor* from, Tensor* to, int, StatusCallback done) {
  done(Copy("to peer", source, from, to));
}

}  // namespace emulator

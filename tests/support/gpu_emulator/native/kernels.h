// Replaces the code of GPU kernels by that of CPU kernels, and XLA's GPU target by the CPU.
//
// The registrations stay, so the same operations, dtypes and host-memory arguments are supported as on a real GPU.
#pragma once

#include "absl/strings/ascii.h"
#include "cudnn_rnn.h"
#include "devices.h"
#include "tensorflow/compiler/jit/xla_kernel_creator.h"
#include "tensorflow/core/framework/function.h"
#include "tensorflow/core/framework/kernel_def_util.h"

namespace tensorflow {
void* GlobalKernelRegistry();
void RegisterDefaultCustomKernelCreator(CustomKernelCreator*);
}  // namespace tensorflow

namespace emulator {

using Factory = kernel_factory::OpKernelFactory;

// These two have the layout of TensorFlow's private kernel registry.
struct Entry {
  KernelDef def;
  string class_name;
  std::unique_ptr<Factory> factory;
};
struct Registry {
  mutex lock;
  std::unordered_multimap<string, Entry> entries;
};
auto& Entries() { return static_cast<Registry*>(GlobalKernelRegistry())->entries; }

std::multimap<string, Entry*> cpu_kernels;

struct CpuTwin : Factory {
  OpKernel* Create(OpKernelConstruction* context) override {
    const string& op = context->def().op();
    if (op == "CudnnRNNV3" || op == "CudnnRNNBackpropV3") return new CudnnRnn(context);
    Entry* best = nullptr;
    for (auto [at, end] = cpu_kernels.equal_range(op); at != end; ++at) {
      bool matches = false;
      KernelAttrsMatch(at->second->def, context->def(), &matches).IgnoreError();
      if (matches && (!best || at->second->def.priority() > best->def.priority())) best = at->second;
    }
    if (best) return best->factory->Create(context);
    context->SetStatus(absl::UnimplementedError(StrCat("EMULATOR: no CPU kernel stands in for ", op)));
    return nullptr;
  }
};

struct XlaOnCpu : Factory {
  std::unique_ptr<Factory> original;
  OpKernel* Create(OpKernelConstruction* context) override {
    PosingAsCpu scope;
    return original->Create(context);
  }
};

struct FunctionsOnCpu : XlaKernelCreator {
  Status CreateKernel(FunctionLibraryRuntime* runtime, const std::shared_ptr<const NodeProperties>& node,
                      std::unique_ptr<OpKernel>* kernel) const override {
    PosingAsCpu scope;
    return XlaKernelCreator::CreateKernel(runtime, node, kernel);
  }
};

// Kernels without device code, such as those for shapes, resources and control flow, stay TensorFlow's own.
void ReplaceGpuKernels() {
  for (auto& [key, entry] : Entries()) {
    if (entry.def.device_type() == DEVICE_CPU && entry.def.label().empty()) cpu_kernels.emplace(entry.def.op(), &entry);
    if (entry.def.device_type() != DEVICE_GPU) continue;
    if (absl::StrContains(entry.def.op(), "Xla")) {
      auto factory = std::make_unique<XlaOnCpu>();
      factory->original = std::move(entry.factory);
      entry.factory = std::move(factory);
    } else if (absl::StrContains(absl::AsciiStrToLower(entry.class_name), "gpu")) {
      entry.factory = std::make_unique<CpuTwin>();
    }
  }
  RegisterDefaultCustomKernelCreator(new FunctionsOnCpu);
}

}  // namespace emulator

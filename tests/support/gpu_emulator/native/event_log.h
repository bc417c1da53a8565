// The event log, which traffic.py reads: one line of kind, device, operation, node and bytes for each event.
#pragma once

#include <atomic>

#include "common.h"

namespace emulator {

std::atomic<bool> is_logging{false};
std::mutex log_mutex;
string events;

void Log(const string& kind, const Device* device, const string& op, const string& node, int64_t bytes) {
  if (!is_logging) return;
  Lock lock(log_mutex);
  const auto& name = device->parsed_name();
  absl::StrAppend(&events, kind, "\t", name.type, ":", name.id, "\t", op, "\t", node, "\t", bytes, "\n");
}

void LogKernel(const Device* device, OpKernel* kernel, OpKernelContext* context) {
  if (!is_logging) return;
  int64_t bytes = 0;
  for (const TensorValue& input : context->params()->inputs)
    if (input.tensor && !input.is_ref() && DMAHelper::CanUseDMA(input.tensor)) bytes += input.tensor->TotalBytes();
  const auto& attrs = kernel->def().attr();
  if (attrs.count("tensor_name") && attrs.count("recv_device") && kernel->num_inputs()) {
    const string& to = attrs.at("recv_device").s();
    if (!context->is_input_dead())
      Log("send", device, StrCat(kernel->type_string(), ">", to.substr(to.rfind("device:") + 7)),
          attrs.at("tensor_name").s(), bytes);
  } else {
    bool writes_device = false;
    for (int i = 0; i < kernel->num_outputs(); ++i) writes_device |= kernel->output_memory_types()[i] == DEVICE_MEMORY;
    const char* kind = writes_device || !kernel->num_outputs() ? "op" : "host op";
    // A compiled function keeps the type of the operation that calls it.
    const bool is_program = strstr(typeid(*kernel).name(), "XlaLocalLaunch") != nullptr;
    Log(is_program ? "op" : kind, device, is_program ? "XlaLaunch" : kernel->type_string(), kernel->name(), bytes);
  }
}

}  // namespace emulator

// Names that all parts of the emulator use.
#pragma once

#include <mutex>
#include <string>

#include "absl/strings/str_cat.h"
#include "tensorflow/core/common_runtime/dma_helper.h"
#include "tensorflow/core/framework/device.h"
#include "tensorflow/core/framework/op_kernel.h"

namespace emulator {

using namespace tensorflow;
using absl::Status;
using absl::StrCat;
using std::string;
using Lock = std::unique_lock<std::mutex>;

string GetEnv(const char* name, const char* otherwise = "") { return getenv(name) ? getenv(name) : otherwise; }

}  // namespace emulator

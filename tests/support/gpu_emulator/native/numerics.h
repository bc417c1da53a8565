// Optional GPU numerics: TensorFloat-32 in products, and a random order for updates that a GPU applies concurrently.
//
// Both are modeled by giving the CPU kernel modified copies of its inputs.
#pragma once

#include <atomic>
#include <map>
#include <numeric>
#include <random>

#include "common.h"

namespace tsl {
bool OpDeterminismRequired();
bool tensor_float_32_execution_enabled();
}  // namespace tsl

namespace emulator {

std::atomic<bool> has_gpu_numerics{false};

// Copies that replace some inputs of a kernel, by input index.
using Replacements = std::map<int, Tensor>;

// Returns the index of the first of the named inputs that the kernel has, or -1.
int InputIndex(OpKernel* kernel, std::initializer_list<const char*> names) {
  int start, stop;
  for (const char* name : names)
    if (kernel->InputRange(name, &start, &stop).ok()) return start;
  return -1;
}

// Keeps 10 bits of the mantissa of all float32 inputs.
Replacements RoundedToTensorFloat32(OpKernelContext* context) {
  Replacements replacements;
  for (int i = 0; i < context->num_inputs(); ++i) {
    if (context->input_dtype(i) != DT_FLOAT) continue;
    const Tensor& input = context->input(i);
    const auto* from = static_cast<const uint32_t*>(DMAHelper::base(&input));
    auto* to = static_cast<uint32_t*>(DMAHelper::base(&(replacements[i] = Tensor(DT_FLOAT, input.shape()))));
    for (int64_t k = 0; k < input.NumElements(); ++k) to[k] = (from[k] + 0x1000) & ~0x1fffu;
  }
  return replacements;
}

// Permutes the indices of a scatter or segment operation together with their values.
Replacements InRandomOrder(OpKernel* kernel, OpKernelContext* context) {
  const int ids = InputIndex(kernel, {"segment_ids", "indices"});
  const int values = InputIndex(kernel, {"data", "updates", "grad"});
  if (ids < 0 || values < 0 || !context->input(ids).NumElements() || !context->input(ids).dims()) return {};
  const TensorShape& shape = context->input(ids).shape();
  const string& op = kernel->type_string();
  const bool has_coordinates = absl::StrContains(op, "ScatterNd") || absl::StartsWith(op, "TensorScatter");
  const size_t num_rows = shape.num_elements() / (has_coordinates ? shape.dim_size(shape.dims() - 1) : 1);
  if (!DMAHelper::CanUseDMA(&context->input(values)) || context->input(values).NumElements() % num_rows) return {};

  thread_local std::mt19937 random{std::random_device()()};
  std::vector<size_t> order(num_rows);
  std::iota(order.begin(), order.end(), 0);
  std::shuffle(order.begin(), order.end(), random);
  Replacements replacements;
  for (int i : {ids, values}) {
    const Tensor& input = context->input(i);
    char* to = static_cast<char*>(DMAHelper::base(&(replacements[i] = Tensor(input.dtype(), input.shape()))));
    const size_t row_bytes = input.TotalBytes() / num_rows;
    for (size_t row = 0; row < num_rows; ++row)
      input.tensor_data().copy(to + row * row_bytes, row_bytes, order[row] * row_bytes);
  }
  return replacements;
}

Replacements WithGpuNumerics(OpKernel* kernel, OpKernelContext* context) {
  if (!has_gpu_numerics) return {};
  const string& op = kernel->type_string();
  const bool is_convolution = absl::StartsWith(op, "Conv2D") || absl::StartsWith(op, "Conv3D") || op == "Conv";
  if (absl::StrContains(op, "MatMul") || is_convolution || op == "Einsum")
    return tsl::tensor_float_32_execution_enabled() ? RoundedToTensorFloat32(context) : Replacements();
  const bool is_concurrent =
      absl::StartsWith(op, "UnsortedSegment") || absl::StrContains(op, "Scatter") || absl::StrContains(op, "SparseApply");
  return is_concurrent && !tsl::OpDeterminismRequired() ? InRandomOrder(kernel, context) : Replacements();
}

}  // namespace emulator

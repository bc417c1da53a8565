// cuDNN's LSTM and GRU, which have no CPU kernel, in the form that Keras uses: one layer in one direction.
//
// The parameters are the input weights, the recurrent weights, and a bias for each. The gates are in the order input,
// forget, cell, output (LSTM) or reset, update, candidate (GRU). All arithmetic is in float64.
#pragma once

#include <cmath>
#include <vector>

#include "common.h"

namespace emulator {

using Vector = std::vector<double>;

// Calls a function with a pointer to the elements of a floating-point tensor.
template <class Function>
void WithElements(const Tensor& tensor, Function function) {
  void* data = const_cast<void*>(DMAHelper::base(&tensor));
  switch (tensor.dtype()) {
    case DT_DOUBLE: return function(static_cast<double*>(data));
    case DT_FLOAT: return function(static_cast<float*>(data));
    case DT_HALF: return function(static_cast<Eigen::half*>(data));
    default: return function(static_cast<bfloat16*>(data));
  }
}

// The forward pass, or the backward pass, which first repeats it.
class CudnnRnn : public OpKernel {
 public:
  explicit CudnnRnn(OpKernelConstruction* context) : OpKernel(context) {
    const auto& attrs = def().attr();
    const string& mode = attrs.at("rnn_mode").s();
    is_lstm_ = mode == "lstm", is_time_major_ = attrs.at("time_major").b();
    OP_REQUIRES(context, (is_lstm_ || mode == "gru") && attrs.at("direction").s() == "unidirectional",
                absl::UnimplementedError("EMULATOR: only unidirectional LSTM and GRU"));
  }

  void Compute(OpKernelContext* context) override {
    const TensorShape &shape = context->input(0).shape(), &state_shape = context->input(1).shape();
    const int64_t num_steps = shape.dim_size(!is_time_major_), batch_size = shape.dim_size(is_time_major_);
    const int64_t width = shape.dim_size(2), units = state_shape.dim_size(2), rows = (is_lstm_ ? 4 : 3) * units;
    const auto* lengths = static_cast<const int32_t*>(DMAHelper::base(&context->input(4)));
    const bool has_lengths = std::all_of(lengths, lengths + batch_size, [&](int n) { return n > 0 && n <= num_steps; });
    OP_REQUIRES(context, batch_size && has_lengths,
                absl::UnknownError("CUDNN_STATUS_BAD_PARAM: an empty batch, or an invalid sequence length"));
    const Product input{width, rows, 0, rows * (width + units)};
    const Product recurrent{units, rows, rows * width, rows * (width + units + 1)};
    const Vector x = Read(context, 0), params = Read(context, 3);
    OP_REQUIRES(context, int64_t(params.size()) == rows * (width + units + 2),
                absl::UnimplementedError("EMULATOR: only one layer without a projection"));
    auto position = [&](int64_t row, int64_t t) { return is_time_major_ ? t * batch_size + row : row * num_steps + t; };

    Vector h = Read(context, 1), c = is_lstm_ ? Read(context, 2) : Vector(h.size()), y(num_steps * batch_size * units);
    std::vector<std::vector<Step>> steps(batch_size);
    for (int64_t row = 0; row < batch_size; ++row) {
      double *own_h = &h[row * units], *own_c = &c[row * units];
      for (int64_t t = 0; t < lengths[row]; ++t) {
        steps[row].push_back({input.Forward(params, &x[position(row, t) * width]), recurrent.Forward(params, own_h),
                              Vector(own_h, own_h + units), Vector(own_c, own_c + units)});
        for (int64_t i = 0; i < units; ++i) {
          Advance(steps[row].back(), i, own_h[i], own_c[i]);
          y[position(row, t) * units + i] = own_h[i];
        }
      }
    }
    if (type_string() == "CudnnRNNV3") {
      Write(context, 0, {shape.dim_size(0), shape.dim_size(1), units}, y);
      Write(context, 1, state_shape, h);
      Write(context, 2, is_lstm_ ? state_shape : TensorShape(), c);
      for (int reserved : {3, 4}) Write(context, reserved, {0}, {});
      return;
    }

    const Vector dy = Read(context, 8);
    Vector dh = Read(context, 9), dc = is_lstm_ ? Read(context, 10) : Vector(h.size());
    Vector dx(x.size()), dparams(params.size()), dinput(rows), drecurrent(rows);
    for (int64_t row = 0; row < batch_size; ++row) {
      for (int64_t t = lengths[row] - 1; t >= 0; --t) {
        const int64_t at = position(row, t);
        for (int64_t i = 0; i < units; ++i) {
          dh[row * units + i] += dy[at * units + i];
          Differentiate(steps[row][t], i, dh[row * units + i], dc[row * units + i], dinput, drecurrent);
        }
        input.Backward(params, &x[at * width], dinput, dparams, &dx[at * width]);
        recurrent.Backward(params, steps[row][t].h.data(), drecurrent, dparams, &dh[row * units]);
      }
    }
    Write(context, 0, shape, dx);
    Write(context, 1, state_shape, dh);
    Write(context, 2, is_lstm_ ? state_shape : TensorShape(), dc);
    Write(context, 3, context->input(3).shape(), dparams);
  }

 private:
  // A matrix and a bias, given by their offsets in the parameters.
  struct Product {
    int64_t columns, rows, matrix, bias;

    Vector Forward(const Vector& params, const double* x) const {
      Vector y(&params[bias], &params[bias] + rows);
      for (int64_t k = 0; k < rows * columns; ++k) y[k / columns] += params[matrix + k] * x[k % columns];
      return y;
    }
    // Adds to `dparams` and `dx`.
    void Backward(const Vector& params, const double* x, const Vector& dy, Vector& dparams, double* dx) const {
      for (int64_t row = 0; row < rows; ++row) dparams[bias + row] += dy[row];
      for (int64_t k = 0; k < rows * columns; ++k) {
        dparams[matrix + k] += dy[k / columns] * x[k % columns];
        dx[k % columns] += dy[k / columns] * params[matrix + k];
      }
    }
  };

  // The two products of a time step, and the state before it.
  struct Step {
    Vector input, recurrent, h, c;

    size_t Index(int gate, int64_t i) const { return gate * h.size() + i; }
    double Sum(int gate, int64_t i) const { return input[Index(gate, i)] + recurrent[Index(gate, i)]; }
    double Sigmoid(int gate, int64_t i) const { return 1 / (1 + std::exp(-Sum(gate, i))); }
    double GruCandidate(int64_t i) const {
      return std::tanh(input[Index(2, i)] + Sigmoid(0, i) * recurrent[Index(2, i)]);
    }
  };

  void Advance(const Step& step, int64_t i, double& h, double& c) const {
    if (is_lstm_) {
      c = step.Sigmoid(1, i) * step.c[i] + step.Sigmoid(0, i) * std::tanh(step.Sum(2, i));
      h = step.Sigmoid(3, i) * std::tanh(c);
    } else {
      h = step.Sigmoid(1, i) * step.h[i] + (1 - step.Sigmoid(1, i)) * step.GruCandidate(i);
    }
  }

  // Sets the gradients of both products, and moves `dh` and `dc` before the step, except for the recurrent product.
  void Differentiate(const Step& step, int64_t i, double& dh, double& dc, Vector& dinput, Vector& drecurrent) const {
    auto set = [&](int gate, double value) { dinput[step.Index(gate, i)] = drecurrent[step.Index(gate, i)] = value; };
    if (is_lstm_) {
      const double in = step.Sigmoid(0, i), forget = step.Sigmoid(1, i), out = step.Sigmoid(3, i);
      const double cell = std::tanh(step.Sum(2, i)), squashed = std::tanh(forget * step.c[i] + in * cell);
      dc += dh * out * (1 - squashed * squashed);
      set(0, dc * cell * in * (1 - in));
      set(1, dc * step.c[i] * forget * (1 - forget));
      set(2, dc * in * (1 - cell * cell));
      set(3, dh * squashed * out * (1 - out));
      dc *= forget, dh = 0;
    } else {
      const double reset = step.Sigmoid(0, i), update = step.Sigmoid(1, i), candidate = step.GruCandidate(i);
      const double dcandidate = dh * (1 - update) * (1 - candidate * candidate);
      set(0, dcandidate * step.recurrent[step.Index(2, i)] * reset * (1 - reset));
      set(1, dh * (step.h[i] - candidate) * update * (1 - update));
      set(2, dcandidate);
      drecurrent[step.Index(2, i)] *= reset;
      dh *= update;
    }
  }

  static Vector Read(OpKernelContext* context, int index) {
    Vector values(context->input(index).NumElements());
    WithElements(context->input(index), [&](auto* from) {
      for (size_t k = 0; k < values.size(); ++k) values[k] = static_cast<double>(from[k]);
    });
    return values;
  }

  static void Write(OpKernelContext* context, int index, const TensorShape& shape, const Vector& values) {
    Tensor* output;
    OP_REQUIRES_OK(context, context->allocate_output(index, shape, &output));
    WithElements(*output, [&](auto* to) {
      for (int64_t k = 0; k < shape.num_elements(); ++k) to[k] = static_cast<std::decay_t<decltype(*to)>>(values[k]);
    });
  }

  bool is_lstm_, is_time_major_;
};

}  // namespace emulator

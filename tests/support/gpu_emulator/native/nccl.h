// NCCL, as one queue for each process. As in NCCL, processes are matched by the order of their calls alone.
//
// Where NCCL would hang or mix up data because that order differs, the emulator returns an error.
#pragma once

#include <unistd.h>
#include <condition_variable>
#include <deque>
#include <fstream>
#include <map>
#include <random>
#include <set>
#include <thread>

#include "event_log.h"
#include "tensorflow/core/framework/collective.h"

namespace emulator {

class Nccl : public NcclCommunicatorInterface {
  struct Member {
    std::shared_ptr<CollectiveContext> context;
    StatusCallback done;
  };
  using Call = std::vector<Member>;
  using Parts = std::map<int, string>;

 public:
  Nccl() { std::thread([this] { Serve(); }).detach(); }
  string GenerateCommunicatorKey() { return StrCat(getpid(), "-", std::random_device()()); }

  void Enqueue(std::shared_ptr<CollectiveContext> context, StatusCallback done) {
    const CollectiveParams& params = *context->col_params;
    static const char* kinds[] = {"all-reduce", "broadcast", "all-gather", "permute", "all-to-all", "reduce-scatter"};
    Log("nccl", context->device, StrCat(kinds[params.instance.type], " ", DataTypeString(params.instance.data_type)),
        params.name, std::max(context->input ? context->input->TotalBytes() : 0, context->output->TotalBytes()));
    if (auto* manager = context->op_ctx->cancellation_manager()) {
      const auto token = manager->get_cancellation_token();
      if (!manager->RegisterCallback(token, [this] { Fail(absl::CancelledError("op cancelled"), false); }))
        return done(absl::CancelledError("op cancelled"));
      done = [=](const Status& status) { manager->TryDeregisterCallback(token), done(status); };
    }
    const size_t num_local = params.group.num_devices_per_task.at(params.group.members[params.default_rank].task);
    const string key = StrCat(context->exec_key, ":", context->step_id);
    Lock lock(mutex_);
    if (!status_.ok()) return lock.unlock(), done(status_);
    arriving_[key].push_back({context, std::move(done)});
    if (arriving_[key].size() < num_local) return;
    queue_.push_back(std::move(arriving_.extract(key).mapped()));
    changed_.notify_all();
  }
  void StartAbort(const Status& status) { Fail(status, true); }

 private:
  void Fail(const Status& status, bool for_good) {
    Lock lock(mutex_);
    if (for_good) status_ = status;
    last_failure_ = status, ++failures_;
    std::deque<Call> calls = std::exchange(queue_, {});
    for (auto& [key, call] : std::exchange(arriving_, {})) calls.push_back(call);
    lock.unlock();
    for (Call& call : calls)
      for (Member& member : call) member.done(status);
  }

  void Serve() {
    for (;;) {
      Lock lock(mutex_);
      changed_.wait(lock, [this] { return !queue_.empty(); });
      Call call = std::move(queue_.front());
      queue_.pop_front();
      const int failures = failures_;
      lock.unlock();
      const Status status = Run(call, failures);
      for (Member& member : call) std::exchange(member.done, nullptr)(status);
    }
  }

  // Collects the inputs of all ranks. Those of other processes are exchanged through files.
  Status Run(const Call& call, int failures) {
    const CollectiveParams& params = *call[0].context->col_params;
    const DataType type = params.instance.data_type;
    if (!std::set<DataType>{DT_HALF, DT_FLOAT, DT_DOUBLE, DT_INT32, DT_INT64}.count(type))
      return absl::InternalError("NCCL: TensorFlow does not pass it " + DataTypeString(type));
    const string& group = params.group.runtime_details.communicator_key;
    const int number = numbers_[group]++, size = params.group.group_size;
    auto path = [&](int number, int rank) { return StrCat(GetEnv("EMULATED_GPU_DIR"), "/", group, ".", number, ".", rank); };
    Parts parts;
    std::set<int> gpus;
    const Tensor* like = call[0].context->input ? call[0].context->input : call[0].context->output;
    const string signature =
        StrCat(params.instance.type, "/", type, "/", like->NumElements(), "/", params.instance.instance_key);
    for (const Member& member : call) {
      const int rank = member.context->col_params->default_rank;
      const int gpu = member.context->device->tensorflow_accelerator_device_info()->gpu_id;
      gpus.insert(gpu);
      parts[rank] = member.context->input ? string(member.context->input->tensor_data()) : "";
      if (int(call.size()) == size) continue;
      std::ofstream(path(number, rank) + "~") << gpu << " " << signature << "\n" << parts[rank];
      rename((path(number, rank) + "~").c_str(), path(number, rank).c_str());
      unlink(path(number - 2, rank).c_str());
    }
    for (int rank = 0; rank < size; ++rank) {
      if (parts.count(rank)) continue;
      while (access(path(number, rank).c_str(), R_OK)) {
        usleep(1000);
        Lock lock(mutex_);
        if (failures_ != failures) return last_failure_;
      }
      std::ifstream file(path(number, rank));
      int gpu;
      string other;
      (file >> gpu >> other).get();
      gpus.insert(gpu);
      if (other != signature) return absl::InternalError(StrCat("NCCL would hang or mix: ", signature, " meets ", other));
      parts[rank] = string(std::istreambuf_iterator<char>(file), {});
    }
    if (int(gpus.size()) < size) return absl::InternalError("NCCL: invalid usage. Duplicate GPU detected");
    return WriteOutputs(call, parts);
  }

  static Status WriteOutputs(const Call& call, Parts& parts) {
    const CollectiveParams& params = *call[0].context->col_params;
    const DataType type = params.instance.data_type;
    const int size = params.group.group_size;
    for (const Member& member : call) {
      const int rank = member.context->col_params->default_rank;
      const size_t share = parts[0].size() / size;
      string result;
      switch (params.instance.type) {
        case GATHER_COLLECTIVE: for (auto& part : parts) result += part.second; break;
        case ALL_TO_ALL_COLLECTIVE: for (auto& part : parts) result += part.second.substr(rank * share, share); break;
        case BROADCAST_COLLECTIVE: result = parts[params.source_rank]; break;
        default:
          const string& op = params.merge_op->type_string();
          result = type == DT_FLOAT    ? Reduce<float>(op, parts)
                   : type == DT_DOUBLE ? Reduce<double>(op, parts)
                   : type == DT_HALF   ? Reduce<Eigen::half>(op, parts)
                   : type == DT_INT32  ? Reduce<int32_t>(op, parts)
                                       : Reduce<int64_t>(op, parts);
          if (params.instance.type == REDUCE_SCATTER_COLLECTIVE) result = result.substr(rank * share, share);
      }
      if (result.size() != member.context->output->TotalBytes()) return absl::InternalError("NCCL: sizes differ");
      if (result.size()) memcpy(DMAHelper::base(member.context->output), result.data(), result.size());
    }
    return {};
  }

  template <class T>
  static string Reduce(const string& op, const Parts& parts) {
    string result = parts.at(0);
    T* total = reinterpret_cast<T*>(result.data());
    const bool adds = op == "Add", multiplies = op == "Mul", is_maximum = op == "Maximum";
    for (size_t rank = 1; rank < parts.size(); ++rank) {
      const T* part = reinterpret_cast<const T*>(parts.at(rank).data());
      for (size_t i = 0; i < result.size() / sizeof(T); ++i)
        total[i] = adds         ? T(total[i] + part[i])
                   : multiplies ? T(total[i] * part[i])
                   : is_maximum ? std::max(total[i], part[i])
                                : std::min(total[i], part[i]);
    }
    return result;
  }

  std::mutex mutex_;
  std::condition_variable changed_;
  std::map<string, Call> arriving_;
  std::deque<Call> queue_;
  std::map<string, int> numbers_;
  Status status_, last_failure_;
  int failures_ = 0;
};

// TensorFlow deletes its communicator; the queue's thread lives on.
struct NcclHandle : NcclCommunicatorInterface {
  Nccl* nccl = new Nccl;
  string GenerateCommunicatorKey() override { return nccl->GenerateCommunicatorKey(); }
  void Enqueue(std::shared_ptr<CollectiveContext> context, StatusCallback done) override { nccl->Enqueue(context, done); }
  void StartAbort(const Status& status) override { nccl->StartAbort(status); }
};
std::unique_ptr<NcclCommunicatorInterface> MakeNccl(const ConfigProto&) { return std::make_unique<NcclHandle>(); }

}  // namespace emulator

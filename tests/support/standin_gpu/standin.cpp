// A device named "cuda" for a CPU build of torch: host memory and CPU kernels, with CUDA's rules for mixing devices.
#include <ATen/EmptyTensor.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/unfold_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>
#include <unistd.h>

#include <atomic>
#include <cstring>
#include <map>
#include <mutex>

using at::Tensor;
using c10::Device;
using c10::Stream;
using std::optional;

static const Device GPU(c10::kCUDA, 0);

// Python reads and writes these through torch.cuda.standin(name).
extern "C" {
std::atomic<long> allocated_bytes{0}, peak_bytes{0}, capacity_bytes{8L << 30};
std::atomic<long> synchronisations{0}, async_copies{0}, kernels{0};
std::atomic<long> driver_pid{0};    // the process that initialised the driver
std::atomic<long> has_asserted{0};  // a device-side assert has failed, and every later call fails too
std::atomic<long> has_kernels{1};

// This library is also libnvidia-ml.so.1. NVML lists the GPUs whatever the driver's version.
int nvmlInit() { return 0; }
int nvmlDeviceGetCount_v2(int* count) {
  const char* gpus = std::getenv("STANDIN_GPUS");
  *count = gpus ? std::atoi(gpus) : 1;
  return 0;
}
}

static void check_process() {
  if (!driver_pid) driver_pid = getpid();
  TORCH_CHECK(driver_pid == getpid(), "Cannot re-initialize CUDA in forked subprocess (stand-in)");
}

static void check_context() {
  check_process();
  TORCH_CHECK(!has_asserted, "CUDA error: device-side assert triggered");
}

// Each block starts with a 64-byte header that holds its size.
struct DeviceAllocator final : c10::Allocator {
  static void release(void* block) {
    allocated_bytes -= *static_cast<long*>(block);
    std::free(block);
  }
  c10::DataPtr allocate(size_t size) override {
    check_process();
    TORCH_CHECK_WITH(OutOfMemoryError, allocated_bytes + long(size) <= capacity_bytes, "CUDA out of memory (stand-in)");
    char* block = static_cast<char*>(std::aligned_alloc(64, (size + 127) / 64 * 64));
    *reinterpret_cast<long*>(block) = size;
    if ((allocated_bytes += size) > peak_bytes) peak_bytes = allocated_bytes.load();
    return {block + 64, block, release, GPU};
  }
  void copy_data(void* to, const void* from, size_t size) const override { std::memcpy(to, from, size); }
} device_allocator;

// Ordinary host memory whose address ranges are recorded.
struct PinnedAllocator final : c10::Allocator {
  static inline std::mutex mutex;
  static inline std::map<const char*, size_t> sizes;
  static void release(void* block) {
    std::lock_guard lock(mutex);
    sizes.erase(static_cast<char*>(block));
    std::free(block);
  }
  static bool contains(const void* pointer) {
    std::lock_guard lock(mutex);
    auto* address = static_cast<const char*>(pointer);
    auto block = sizes.upper_bound(address);
    return block != sizes.begin() && (--block, address < block->first + block->second);
  }
  c10::DataPtr allocate(size_t size) override {
    char* block = static_cast<char*>(std::aligned_alloc(64, (size + 64) / 64 * 64));
    std::lock_guard lock(mutex);
    sizes[block] = size;
    return {block, block, release, Device(c10::kCPU)};
  }
  void copy_data(void* to, const void* from, size_t size) const override { std::memcpy(to, from, size); }
} pinned_allocator;

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return c10::kCUDA; }
  Device exchangeDevice(Device) const override { return GPU; }
  Device getDevice() const override { return GPU; }
  void setDevice(Device) const override {}
  void uncheckedSetDevice(Device) const noexcept override {}
  Stream getStream(Device) const override { return Stream(Stream::DEFAULT, GPU); }
  Stream getDefaultStream(Device device) const override { return getStream(device); }
  Stream exchangeStream(Stream stream) const override { return stream; }
  c10::DeviceIndex deviceCount() const noexcept override { return 1; }
  void record(void**, const Stream&, const c10::DeviceIndex, const c10::EventFlag) const override {}
  void block(void*, const Stream&) const override {}
};
C10_REGISTER_GUARD_IMPL(CUDA, Guard);

namespace at {
struct CUDAHooks final : CUDAHooksInterface {
  CUDAHooks(CUDAHooksArgs) {}
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool hasCUDA() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  bool isPinnedPtr(const void* pointer) const override { return PinnedAllocator::contains(pointer); }
  Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }
};
REGISTER_CUDA_HOOKS(CUDAHooks);
}  // namespace at

static Tensor host_view(const Tensor& tensor) {
  if (!tensor.is_cuda()) return tensor;
  return at::from_blob(tensor.data_ptr(), tensor.sizes(), tensor.strides(), tensor.options().device(c10::kCPU));
}

static const Tensor& resize(const Tensor& tensor, c10::IntArrayRef size, optional<c10::MemoryFormat> format) {
  auto* impl = tensor.unsafeGetTensorImpl();
  if (tensor.sizes() != size) impl->set_sizes_contiguous(size);
  else if (!format) return tensor;
  if (format) impl->empty_tensor_restride(*format);
  size_t needed = (tensor.storage_offset() + tensor.numel()) * tensor.itemsize(), present = tensor.storage().nbytes();
  if (needed > present) {
    auto larger = device_allocator.allocate(needed);
    std::memcpy(larger.get(), tensor.storage().data(), present);
    tensor.storage().set_data_ptr_noswap(std::move(larger));
    tensor.storage().set_nbytes(needed);
  }
  return tensor;
}

static thread_local int kernel_depth = 0;  // the copies that the CPU fallback makes are not transfers

// Checks the devices of an operator's arguments, and runs its CPU kernel.
static void run_kernel(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  check_context();
  TORCH_CHECK(has_kernels, "CUDA error: no kernel image is available for execution on the device");
  const auto& name = op.schema().name();
  const auto& parameters = op.schema().arguments();
  auto arguments = torch::jit::last(stack, parameters.size());
  for (size_t i = 0; i < parameters.size(); i++) {  // scalars and lists of optional indices may be on the CPU
    auto check = [&](const Tensor& tensor) {
      bool is_written = parameters[i].alias_info() && parameters[i].alias_info()->isWrite();
      TORCH_CHECK(!tensor.defined() || tensor.is_cuda() || (tensor.dim() == 0 && !is_written),
                  "two devices in ", name, ": ", parameters[i].name(), " is on the CPU");
    };
    if (arguments[i].isTensor()) check(arguments[i].toTensor());
    if (arguments[i].isTensorList()) for (const Tensor& tensor : arguments[i].toTensorVector()) check(tensor);
    TORCH_CHECK(!arguments[i].isGenerator(), "a CPU generator in ", name);
  }
  // The host waits for a scalar, and for a result whose shape depends on the data.
  bool synchronises = name == "aten::_local_scalar_dense" || name == "aten::equal" || name == "aten::nonzero" ||
                      name == "aten::masked_select";
  (synchronises ? synchronisations : kernels)++;
  struct Depth {
    Depth() { kernel_depth++; }
    ~Depth() { kernel_depth--; }
  } depth;
  // These update their running statistics although their schemas do not say so, and the fallback would update a copy.
  std::vector<Tensor> statistics;  // keeps the memory of the views alive
  if (name == "aten::native_batch_norm" || name == "aten::batch_norm_update_stats")
    for (size_t i = 0; i < parameters.size(); i++)
      if (parameters[i].name().starts_with("running_") && arguments[i].isTensor()) {
        statistics.push_back(arguments[i].toTensor());
        torch::jit::peek(*stack, i, parameters.size()) = host_view(statistics.back());
      }
  try {
    at::native::cpu_fallback(op, stack, true);
  } catch (const c10::Error& error) {  // CUDA kernels check values with asserts, where CPU kernels raise errors
    for (auto text : {"out of range", "out of bounds", "between 0 and 1"})
      if (std::strstr(error.what_without_backtrace(), text)) has_asserted = 1;
    check_context();
    throw;
  }
}

static Tensor& copy(Tensor& to, const Tensor& from, bool non_blocking) {
  check_context();
  if (!kernel_depth && to.is_cuda() != from.is_cuda()) {
    bool is_pinned = PinnedAllocator::contains((to.is_cuda() ? from : to).data_ptr());
    (non_blocking && is_pinned ? async_copies : synchronisations)++;
  }
  if (to.numel()) host_view(to).copy_(host_view(from));
  return to;
}

#define OPTIONS optional<c10::ScalarType> type, optional<c10::Layout>, optional<Device>, optional<bool>

TORCH_LIBRARY_IMPL(_, CUDA, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&run_kernel>()); }

TORCH_LIBRARY_IMPL(aten, CUDA, m) {
  c10::SetAllocator(c10::kCUDA, &device_allocator);
  static const c10::DispatchKeySet keys(c10::DispatchKey::CUDA);
  m.impl("empty.memory_format", [](c10::IntArrayRef size, OPTIONS, optional<c10::MemoryFormat> format) -> Tensor {
    return at::detail::empty_generic(size, &device_allocator, keys, c10::dtype_or_default(type), format);
  });
  m.impl("empty_strided", [](c10::IntArrayRef size, c10::IntArrayRef stride, OPTIONS) -> Tensor {
    return at::detail::empty_strided_generic(size, stride, &device_allocator, keys, c10::dtype_or_default(type));
  });
  m.impl("copy_", copy);
  m.impl("_copy_from_and_resize", [](const Tensor& from, const Tensor& to) -> Tensor {
    resize(to, from.sizes(), {});
    if (to.numel()) host_view(to).copy_(host_view(from));
    return to;
  });
  m.impl("set_.source_Storage_storage_offset",
         [](Tensor& tensor, c10::Storage storage, int64_t offset, c10::IntArrayRef size,
            c10::IntArrayRef stride) -> Tensor& {
    tensor.unsafeGetTensorImpl()->set_storage_keep_dtype(storage);
    tensor.unsafeGetTensorImpl()->set_sizes_and_strides(size, stride, offset);
    return tensor;
  });
  m.impl("resize_", resize);
  m.impl("as_strided", at::native::as_strided_tensorimpl);
  m.impl("view", at::native::view);
  m.impl("unfold", at::native::unfold);
  m.impl("_reshape_alias", at::native::_reshape_alias);
  for (auto name : {"convolution", "convolution_backward", "native_group_norm", "native_layer_norm"})
    m.impl(name, torch::CppFunction::makeFromBoxedFunction<&run_kernel>());
}

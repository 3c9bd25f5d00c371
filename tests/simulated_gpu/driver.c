/* CUDA's runtime and driver, cuBLAS, cuDNN and NCCL for an H100 that does not exist. GPU memory is host memory, and
   kernels are counted instead of run. Functions that are not defined here report success (see build() in __init__.py).
   Trailing parameters that a function does not need are left out, which the C calling convention allows. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <driver_types.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

typedef void *Handle;
struct { _Atomic long launches, syncs, captures, replays, collectives, devices_used; } counters;
int has_values;                  /* Set by cpu_kernels.py. Without values, no memory is touched and none is needed. */
static __thread int muted, device, last_error;
void mute_copies(int on) { muted = on; }
static int fail(int error) { return last_error = error; }
int cudaGetLastError(void) { int error = last_error; last_error = 0; return error; }
int cudaPeekAtLastError(void) { return last_error; }
const char *cudaGetErrorString(int error) {
  return error == cudaErrorMemoryAllocation ? "out of memory"
       : error >= cudaErrorStreamCaptureUnsupported ? "operation not permitted when stream is capturing" : "invalid argument";
}
int cuGetErrorString(int error, const char **text) { *text = cudaGetErrorString(error); return 0; }

static _Atomic long last_handle = 4096;
static int new_handle(Handle *handle) { *handle = (Handle)(last_handle += 64); return 0; }
#define CREATES(name) int name(Handle *handle) { return new_handle(handle); }
CREATES(cudaStreamCreateWithPriority) CREATES(cudaEventCreateWithFlags) CREATES(cudaGraphInstantiateWithFlags)
CREATES(cuModuleLoadData) CREATES(cuModuleLoad) CREATES(cuModuleGetFunction) CREATES(cuCtxGetCurrent)
CREATES(cublasCreate_v2) CREATES(cublasLtMatmulDescCreate) CREATES(cublasLtMatmulPreferenceCreate)
CREATES(cublasLtMatrixLayoutCreate) CREATES(cudnnCreate) CREATES(cudnnCreateTensorDescriptor)

/* Devices: as many as CUDA_VISIBLE_DEVICES names, by index or as GPU-0 to GPU-7, with SIMULATED_GPU_MIB of memory each.
   SIMULATED_GPU_MAJOR sets their compute capability. The memory is as fast as an H100's, or a T4's before Ampere. */
static int major_version(void) { return atoi(getenv("SIMULATED_GPU_MAJOR") ?: "9"); }
static int bus_width(void) { return major_version() < 8 ? 256 : 5120; }
static size_t total_bytes(void) { return (size_t)atol(getenv("SIMULATED_GPU_MIB") ?: "81920") << 20; }
/* Like CUDA, a process reads the variable only once. Without it, the machine has one GPU. */
int cudaGetDeviceCount(int *count) {
  static int num_devices, process;
  if (process != getpid()) {
    const char *names = getenv("CUDA_VISIBLE_DEVICES") ?: "0";
    for (num_devices = *names != 0; *names; names++) num_devices += *names == ',';
    process = getpid();
  }
  *count = num_devices;
  return num_devices ? cudaSuccess : cudaErrorNoDevice;
}
int nvmlDeviceGetHandleByIndex_v2(int index, Handle *handle) { *handle = (Handle)(long)index; return 0; }
int nvmlDeviceGetUUID(Handle handle, char *uuid) { return sprintf(uuid, "GPU-%ld", (long)handle) < 0; }
int nvmlDeviceGetCount_v2(int *count) { *count = 8; return 0; }
int cudaGetDevice(int *index) { *index = device; return 0; }
int cudaSetDevice(int index) { device = index; return 0; }
#define VERSION(name) int name(int *version) { *version = 13000; return 0; }
VERSION(cudaDriverGetVersion) VERSION(cuDriverGetVersion) VERSION(cudaRuntimeGetVersion)
int cudaGetDeviceProperties(struct cudaDeviceProp *properties) {
  *properties = (struct cudaDeviceProp){
      .name = "Simulated GPU", .major = major_version(),
      .minor = major_version() == 7 ? 5 : 0, .totalGlobalMem = total_bytes(), .multiProcessorCount = 132, .warpSize = 32,
      .maxThreadsPerBlock = 1024, .maxThreadsPerMultiProcessor = 2048, .maxBlocksPerMultiProcessor = 32,
      .maxThreadsDim = {1024, 1024, 64}, .maxGridSize = {INT32_MAX, 65535, 65535}, .regsPerBlock = 65536,
      .regsPerMultiprocessor = 65536, .sharedMemPerBlock = 49152, .sharedMemPerBlockOptin = 232448,
      .sharedMemPerMultiprocessor = 232448, .l2CacheSize = 50 << 20, .unifiedAddressing = 1, .memoryBusWidth = bus_width()};
  return 0;
}
int cudaDeviceGetAttribute(int *value, int attribute) {
  static const int values[256] = {
      [cudaDevAttrComputeCapabilityMajor] = 9, [cudaDevAttrMultiProcessorCount] = 132, [cudaDevAttrWarpSize] = 32,
      [cudaDevAttrMaxThreadsPerBlock] = 1024, [cudaDevAttrMaxThreadsPerMultiProcessor] = 2048,
      [cudaDevAttrMaxGridDimX] = INT32_MAX, [cudaDevAttrMaxRegistersPerBlock] = 65536,
      [cudaDevAttrMaxSharedMemoryPerBlock] = 49152, [cudaDevAttrMaxSharedMemoryPerBlockOptin] = 232448};
  *value = values[attribute];
  if (attribute == cudaDevAttrMemoryClockRate) *value = major_version() < 8 ? 5001000 : 2619000;
  if (attribute == cudaDevAttrGlobalMemoryBusWidth) *value = bus_width();
  return 0;
}
int cuDeviceGetAttribute(int *value, int attribute) { return cudaDeviceGetAttribute(value, attribute); }
int cuDevicePrimaryCtxGetState(int index, unsigned *flags, int *is_active) { *flags = 0; *is_active = 1; return 0; }
int cuFuncGetAttribute(int *value, int attribute) { *value = attribute ? 0 : 1024; return 0; } /* 0: threads per block */
int cudaFuncGetAttributes(struct cudaFuncAttributes *attributes) {
  *attributes = (struct cudaFuncAttributes){.maxThreadsPerBlock = 1024, .ptxVersion = 90, .binaryVersion = 90, .numRegs = 32};
  return 0;
}
int cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int *blocks) { *blocks = 2; return 0; }
int cudaDeviceGetStreamPriorityRange(int *least, int *greatest) { *least = 0; *greatest = -5; return 0; }
static int succeed(void) { return 0; }
int cudaGetDriverEntryPointByVersion(const char *name, void **function, unsigned version, uint64_t flags, int *status) {
  *function = dlsym(RTLD_DEFAULT, name) ?: succeed;
  return status ? *status = 0 : 0;
}

/* Streams and graphs. As on a GPU, waiting for a stream that is being captured fails, and invalidates the capture. */
static Handle captured_stream;
static int is_invalidated;
int cudaStreamBeginCapture(Handle stream) { captured_stream = stream; is_invalidated = 0; counters.captures++; return 0; }
int cudaStreamEndCapture(Handle stream, Handle *graph) {
  captured_stream = NULL;
  return is_invalidated ? fail(cudaErrorStreamCaptureInvalidated) : new_handle(graph);
}
int cudaStreamIsCapturing(Handle stream, int *status) { *status = stream && stream == captured_stream; return 0; }
int cudaStreamGetCaptureInfo(Handle stream, int *status, uint64_t *id, Handle *graph) {
  if (id) *id = counters.captures;
  if (graph) *graph = captured_stream;
  return cudaStreamIsCapturing(stream, status);
}
int cudaGraphGetNodes(Handle graph, Handle nodes, size_t *count) { *count = 1; return 0; }
int cudaGraphLaunch(void) { counters.replays++; return 0; }
int cudaStreamSynchronize(Handle stream) {
  counters.syncs++;
  return stream && stream == captured_stream ? (is_invalidated = 1, fail(cudaErrorStreamCaptureUnsupported)) : 0;
}
int cudaDeviceSynchronize(void) { return cudaStreamSynchronize(captured_stream); }
int cudaEventSynchronize(void) { return cudaStreamSynchronize(NULL); }
int cudaEventElapsedTime(float *milliseconds) { *milliseconds = 1; return 0; }

/* Kernel launches are counted, and Triton's are checked against the limits of a grid. */
int cuLaunchKernelEx(unsigned *grid) {
  counters.launches++;
  return grid[0] && grid[1] && grid[2] && grid[1] <= 65535 && grid[2] <= 65535 ? 0 : cudaErrorInvalidValue;
}
#define LAUNCHES(name) int name(void) { counters.launches++; return 0; }
LAUNCHES(cudaLaunchKernel) LAUNCHES(__cudaLaunchKernel) LAUNCHES(cudaLaunchKernelExC)
LAUNCHES(cuLaunchKernel) LAUNCHES(cublasGemmEx) LAUNCHES(cublasGemmStridedBatchedEx) LAUNCHES(cublasLtMatmul)
LAUNCHES(cublasSgemm_v2) LAUNCHES(cublasSgemmStridedBatched) LAUNCHES(cudnnBackendExecute)
LAUNCHES(cudnnBatchNormalizationForwardTrainingEx) LAUNCHES(cudnnBatchNormalizationBackwardEx)
LAUNCHES(cudnnBatchNormalizationForwardInference)

/* Memory. Pages that are never touched cost nothing, so 80 GiB fit on any machine. */
static struct { char *start; size_t size; int type; } blocks[1 << 14];
static size_t num_blocks, used_bytes;
static pthread_mutex_t blocks_lock = PTHREAD_MUTEX_INITIALIZER;
static int allocate(void **pointer, size_t size, int type) {
  if (type == cudaMemoryTypeDevice && used_bytes + size > total_bytes()) return fail(cudaErrorMemoryAllocation);
  *pointer = mmap(NULL, size + 1, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  pthread_mutex_lock(&blocks_lock);
  blocks[num_blocks++] = (typeof(*blocks)){*pointer, size, type};
  if (type == cudaMemoryTypeDevice) used_bytes += size, counters.devices_used |= 1 << device;
  return pthread_mutex_unlock(&blocks_lock);
}
int cudaMalloc(void **pointer, size_t size) { return allocate(pointer, size, cudaMemoryTypeDevice); }
int cudaHostAlloc(void **pointer, size_t size) { return allocate(pointer, size, cudaMemoryTypeHost); }
int cudaFree(void *pointer) {
  pthread_mutex_lock(&blocks_lock);
  for (size_t i = 0; i < num_blocks; i++) {
    if (blocks[i].start != pointer) continue;
    munmap(pointer, blocks[i].size + 1);
    if (blocks[i].type == cudaMemoryTypeDevice) used_bytes -= blocks[i].size;
    blocks[i] = blocks[--num_blocks];
  }
  return pthread_mutex_unlock(&blocks_lock);
}
int cudaFreeHost(void *pointer) { return cudaFree(pointer); }
int cudaMemGetInfo(size_t *free, size_t *total) { *total = total_bytes(); *free = *total - used_bytes; return 0; }
int cudaPointerGetAttributes(struct cudaPointerAttributes *attributes, char *pointer) {
  *attributes = (struct cudaPointerAttributes){0};
  for (size_t i = 0; i < num_blocks; i++)
    if (pointer >= blocks[i].start && pointer < blocks[i].start + blocks[i].size) attributes->type = blocks[i].type;
  return 0;
}
int cuPointerGetAttribute(void **device_pointer, int attribute, void *pointer) { *device_pointer = pointer; return 0; }
/* Without values the host reads zeros, and true for a single bool such as "is it finite?". */
int cudaMemcpyAsync(void *to, void *from, size_t size, int kind) {
  if (has_values && !muted) memmove(to, from, size);
  if (!has_values && kind == cudaMemcpyDeviceToHost) memset(to, size == 1, size);
  return 0;
}

/* cuBLAS and cuDNN offer one algorithm, which needs no workspace. */
int cublasLtMatmulAlgoGetHeuristic(Handle, Handle, Handle, Handle, Handle, Handle, Handle, int, Handle, int *n) { *n = 1; return 0; }
int cudnnBackendCreateDescriptor(int type, Handle *descriptor) { return new_handle(descriptor); }
int cudnnBackendGetAttribute(Handle descriptor, int name, int type, int64_t capacity, int64_t *count, int64_t *values) {
  enum { INT64 = 3, NUMERICAL_NOTE = 11, BEHAVIOR_NOTE = 19, KNOB_CHOICES = 302, NUM_ENGINES = 802, KNOB_INFO = 1302 };
  if (count) *count = type != NUMERICAL_NOTE && type != BEHAVIOR_NOTE && name != KNOB_CHOICES && name != KNOB_INFO;
  if (type == INT64 && values && capacity) *values = name == NUM_ENGINES;
  return 0;
}
#define NO_WORKSPACE(name, ...) int name(Handle, Handle, Handle, Handle, Handle, ##__VA_ARGS__, size_t *size) { return *size = 0; }
NO_WORKSPACE(cudnnGetBatchNormalizationTrainingExReserveSpaceSize)
NO_WORKSPACE(cudnnGetBatchNormalizationForwardTrainingExWorkspaceSize, Handle, Handle, Handle)
NO_WORKSPACE(cudnnGetBatchNormalizationBackwardExWorkspaceSize, Handle, Handle, Handle, Handle, Handle)

/* NCCL, through a shared file. Ranks that disagree about a collective get an error, where real ones would hang. */
enum { SLOT = 64 << 20, INVALID_USAGE = 5 };
typedef struct { char path[128]; } Id;
typedef struct { pthread_barrier_t barrier; _Atomic int is_ready; size_t calls[8]; char slots[8][SLOT]; } Shared;
typedef struct { int size, rank; Shared *shared; } Comm;
static const int TYPE_SIZE[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2}; /* int8, uint8, int32, …, half, float, double, bfloat16 */
int ncclGetUniqueId(Id *id) { return sprintf(id->path, "/tmp/simulated-nccl-%d-%ld", getpid(), last_handle += 64) < 0; }
int ncclCommInitRankConfig(Comm **comm, int size, Id id, int rank) {
  int file = open(id.path, O_RDWR | O_CREAT, 0600);
  if (ftruncate(file, sizeof(Shared))) return INVALID_USAGE;
  Shared *shared = mmap(NULL, sizeof(Shared), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  *(*comm = malloc(sizeof(Comm))) = (Comm){size, rank, shared};
  pthread_barrierattr_t attributes;
  pthread_barrierattr_init(&attributes);
  pthread_barrierattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
  if (rank == 0) shared->is_ready = !pthread_barrier_init(&shared->barrier, &attributes, size);
  while (!shared->is_ready) usleep(1000);
  if (pthread_barrier_wait(&shared->barrier)) unlink(id.path);
  return 0;
}
int ncclCommGetAsyncError(Comm *comm, int *error) { return *error = 0; }
int ncclCommCount(Comm *comm, int *size) { *size = comm->size; return 0; }
static int exchange(Comm *comm, int collective, void *data, size_t size) {
  counters.collectives++;
  pthread_barrier_wait(&comm->shared->barrier);
  if (has_values) memcpy(comm->shared->slots[comm->rank], data, size <= SLOT ? size : (abort(), 0));
  comm->shared->calls[comm->rank] = size * 4 + collective;
  pthread_barrier_wait(&comm->shared->barrier);
  for (int rank = 0; rank < comm->size; rank++)
    if (comm->shared->calls[rank] != comm->shared->calls[0]) return INVALID_USAGE;
  return 0;
}
#define SUM(T) for (size_t i = 0; i < count; i++) { \
    ((T *)to)[i] = 0; \
    for (int rank = 0; rank < comm->size; rank++) ((T *)to)[i] += ((T *)comm->shared->slots[rank])[i]; }
int ncclAllReduce(void *from, void *to, size_t count, int type, int operation, Comm *comm) {
  int error = exchange(comm, 0, from, count * TYPE_SIZE[type]);
  if (error || !has_values) return error;
  if (operation) return INVALID_USAGE; /* Only sums are simulated. */
  if (type == 2) SUM(int32_t) else if (type == 4) SUM(int64_t) else if (type == 7) SUM(float) else if (type == 8) SUM(double) else return INVALID_USAGE;
  return 0;
}
int ncclAllGather(void *from, char *to, size_t count, int type, Comm *comm) {
  size_t size = count * TYPE_SIZE[type];
  int error = exchange(comm, 1, from, size);
  for (int rank = 0; has_values && rank < comm->size; rank++) memcpy(to + rank * size, comm->shared->slots[rank], size);
  return error;
}
int ncclBroadcast(void *from, void *to, size_t count, int type, int root, Comm *comm) {
  int error = exchange(comm, 2, from, count * TYPE_SIZE[type]);
  if (has_values) memcpy(to, comm->shared->slots[root], count * TYPE_SIZE[type]);
  return error;
}
int ncclBcast(void *data, size_t count, int type, int root, Comm *comm) { return ncclBroadcast(data, data, count, type, root, comm); }

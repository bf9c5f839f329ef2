/* Fused loops for trunk synchronization on a CPU. cpu_kernels.py builds and documents them.
 *
 * Each loop must round like the PyTorch operators at its call site, because clusters may use either.
 * An output may be the same array as an input, but may not overlap it otherwise.
 */
#include <float.h>
#include <stdint.h>

#if FLT_EVAL_METHOD != 0 || defined(__FAST_MATH__)
#error "these loops need strict IEEE arithmetic"
#endif

#define EACH(i, n) _Pragma("omp simd") for (int64_t i = 0; i < (n); i++)
#define SQUARE(x) ((double)(x) * (x))

/* Element i goes to partial sum i % LANES, which fixes the order of additions for any vector width. */
enum { LANES = 32 };
#define EACH_IN_LANES(n, ...)                                              \
    for (int64_t start = 0; start + LANES <= (n); start += LANES) {        \
        EACH(lane, LANES) { int64_t i = start + lane; __VA_ARGS__ }        \
    }                                                                      \
    for (int64_t lane = 0, i = (n) - (n) % LANES; i < (n); lane++, i++) { __VA_ARGS__ }

typedef union { float value; uint32_t bits; } Word;

static double sum_lanes(const double *lanes) {
    double sum = 0;
    for (int lane = 0; lane < LANES; lane++) sum += lanes[lane];
    return sum;
}

void square_norm(int64_t n, const float *values, double *squares) {
    double sums[LANES] = {0};
    EACH_IN_LANES(n, sums[lane] += SQUARE(values[i]);)
    squares[0] = sum_lanes(sums);
}

/* Magnitudes are ordered like their bit patterns, with NaN above infinity. */
void absmax(int64_t n, const int32_t *values, int32_t *out) {
    int32_t largest = 0;
    for (int64_t i = 0; i < n; i++) {
        int32_t magnitude = values[i] & INT32_MAX;
        largest = magnitude > largest ? magnitude : largest;
    }
    *out = largest;
}

void subtract(int64_t n, const float *left, const float *right, float *out, double *squares) {
    double sums[2][LANES] = {{0}};
    EACH_IN_LANES(n,
        float difference = left[i] - right[i];
        sums[0][lane] += SQUARE(difference);
        sums[1][lane] += SQUARE(left[i]);
        out[i] = difference;
    )
    for (int k = 0; k < 2; k++) squares[k] = sum_lanes(sums[k]);
}

void split_error(int64_t n, float *input, const float *decoded, float *out, double *squares) {
    double sums[3][LANES] = {{0}};
    EACH_IN_LANES(n,
        float sent = decoded[i], error = input[i] - sent;
        sums[0][lane] += SQUARE(error);
        sums[1][lane] += SQUARE(error + sent);
        sums[2][lane] += SQUARE(sent);
        input[i] = error;
        out[i] = sent;
    )
    for (int k = 0; k < 3; k++) squares[k] = sum_lanes(sums[k]);
}

void add_weighted(int64_t n, const float *term, const float *total, float *out, float weight) {
    if (total) {
        EACH(i, n) out[i] = (float)(total[i] + (double)term[i] * weight);
    } else {
        EACH(i, n) out[i] = term[i] * weight + 0.0f;
    }
}

void nesterov_step(int64_t n, float *weights, float *velocity, const float *gradient, float rate, float momentum) {
    EACH(i, n) {
        float updated = velocity[i] * momentum + gradient[i];
        weights[i] -= (updated * momentum + gradient[i]) * rate;
        velocity[i] = updated;
    }
}

void checksum(int64_t n, const int32_t *values, int64_t first, uint64_t *out) {
    uint64_t sum = 0;
    for (int64_t i = 0; i < n; i++) sum += (uint64_t)values[i] * (uint64_t)(first + 1 + i);
    *out = sum;
}

static inline uint32_t fp4_code(float scaled) {
    uint32_t bits = (Word){.value = scaled}.bits;
    int32_t half_octaves = (int32_t)(bits >> 22 & 255) - 239;
    int32_t exponent = half_octaves > 1 ? half_octaves >> 1 : half_octaves > 0;
    return (bits >> 28 & 8) | exponent;
}

static inline float fp4_value(uint32_t code) {
    uint32_t exponent = code & 7, nonzero = (exponent + 7) >> 3;
    return (Word){.bits = (code & 8) << 28 | (exponent | (120 & -nonzero)) << 23}.value;
}

void encode_fp4(int64_t n, const float *values, uint8_t *packed, float factor) {
    EACH(i, n / 2) packed[i] = fp4_code(values[2 * i] * factor) | fp4_code(values[2 * i + 1] * factor) << 4;
    if (n % 2) packed[n / 2] = fp4_code(values[n - 1] * factor);
}

void decode_fp4(int64_t n, float *out, const uint8_t *packed, float scale) {
    EACH(i, n / 2) {
        uint32_t byte = packed[i];
        out[2 * i] = fp4_value(byte) * scale;
        out[2 * i + 1] = fp4_value(byte >> 4) * scale;
    }
    if (n % 2) out[n - 1] = fp4_value(packed[n / 2]) * scale;
}

/* Works on tiles that fit in the L1 cache, so that decoded values never reach main memory. */
void sum_fp4(int64_t n, float *out, float *input, int terms, const uint8_t **packed, const float *scales,
             const float *weights, int own, double *squares) {
    enum { TILE = 2048 };
    _Alignas(64) float term[TILE], total[TILE];
    for (int64_t start = 0; start < n; start += TILE) {
        int64_t size = n - start < TILE ? n - start : TILE;
        for (int t = 0; t < terms; t++) {
            decode_fp4(size, term, packed[t] + start / 2, scales[t]);
            if (t == own) {
                double parts[3];
                split_error(size, input + start, term, term, parts);
                for (int k = 0; k < 3; k++) squares[k] += parts[k];
            }
            add_weighted(size, term, t ? total : 0, t == terms - 1 ? out + start : total, weights[t]);
        }
    }
}

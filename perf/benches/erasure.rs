//! Throughput of erasure coding on one core, in bytes of data shards.

use std::hint::black_box;

use ashlar_erasure::Code;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};

fn erasure(criterion: &mut Criterion) {
    for (data, parity) in [(2, 1), (4, 2), (8, 3), (17, 3)] {
        let code = Code::new(data, parity).expect("a valid code");
        let mut group = criterion.benchmark_group(format!("erasure {code}"));
        for len in [4 << 10, 1 << 20] {
            let shards: Vec<Vec<u8>> = (1..=data).map(|seed| vec![seed; len]).collect();
            let inputs: Vec<_> = shards.iter().map(Vec::as_slice).collect();
            let mut outputs = vec![vec![0; len]; code.parity()];
            let mut outputs: Vec<_> = outputs.iter_mut().map(Vec::as_mut_slice).collect();
            group.throughput(Throughput::Bytes((code.data() * len) as u64));
            let encoder = code.encoder();
            group.bench_function(BenchmarkId::new("encode", len), |bencher| {
                bencher.iter(|| encoder.apply(black_box(&inputs), &mut outputs));
            });
            // A degraded read also inverts the matrix.
            let sources: Vec<_> = (1..=code.data()).collect();
            group.bench_function(BenchmarkId::new("degraded read", len), |bencher| {
                bencher.iter(|| code.decoder(&sources, &[0]).apply(black_box(&inputs), &mut outputs[..1]));
            });
        }
    }
}

criterion_group!(benches, erasure);
criterion_main!(benches);

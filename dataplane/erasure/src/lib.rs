//! Systematic Reed-Solomon codes over GF(2^8), computed by Intel ISA-L.
//!
//! A k+m [`Code`] has k data shards, with the indexes `0..k`, and m parity shards. Any k of them determine
//! the others. The generator matrix is part of the on-disk format: see `FORMATS.md`.
//!
//! ```
//! let code = ashlar_erasure::Code::new(2, 1).unwrap();
//! let (mut parity, mut restored) = ([0; 4], [0; 4]);
//! code.encoder().apply(&[b"left", b"rite"], &mut [&mut parity]);
//! code.decoder(&[1, 2], &[0]).apply(&[b"rite", &parity], &mut [&mut restored]);
//! assert_eq!(&restored, b"left");
//! ```

use std::ffi::c_int;
use std::fmt;

// The crate builds and links all of ISA-L, but declares only its compression functions.
use isal_sys as _;

/// Maximum number of shards of a code.
pub const SHARDS_MAX: usize = 20;

/// Size of ISA-L's multiplication table for one coefficient, in 64-bit words.
const TABLE_WORDS: usize = 4;

unsafe extern "C" {
    fn gf_gen_cauchy1_matrix(matrix: *mut u8, rows: c_int, columns: c_int);
    fn gf_invert_matrix(destroyed: *mut u8, inverse: *mut u8, size: c_int) -> c_int;
    safe fn gf_mul(left: u8, right: u8) -> u8;
    fn ec_init_tables(columns: c_int, rows: c_int, matrix: *const u8, tables: *mut u8);
    fn ec_encode_data(
        len: c_int,
        columns: c_int,
        rows: c_int,
        tables: *const u8,
        inputs: *const *const u8,
        outputs: *const *mut u8,
    );
}

/// An erasure code with k data shards and m parity shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Code {
    data: u8,
    parity: u8,
}

impl Code {
    /// Returns the code `data`+`parity`, or `None` if either is 0 or their sum exceeds [`SHARDS_MAX`].
    #[must_use]
    pub const fn new(data: u8, parity: u8) -> Option<Self> {
        let is_valid = data > 0 && parity > 0 && data as usize + parity as usize <= SHARDS_MAX;
        if is_valid { Some(Self { data, parity }) } else { None }
    }

    /// Returns k, the number of data shards.
    #[must_use]
    pub const fn data(self) -> usize {
        self.data as usize
    }

    /// Returns m, the number of parity shards.
    #[must_use]
    pub const fn parity(self) -> usize {
        self.parity as usize
    }

    /// Returns k+m.
    #[must_use]
    pub const fn shards(self) -> usize {
        self.data() + self.parity()
    }

    /// Returns the transform from the data shards to the parity shards.
    #[must_use]
    pub fn encoder(self) -> Transform {
        Transform::new(self.data(), &self.generator()[self.data() * self.data()..])
    }

    /// Returns the transform from the shards with the indexes `sources` to those with the indexes `wanted`.
    ///
    /// # Panics
    /// Unless `sources` are k distinct indexes, `wanted` has 1 to [`SHARDS_MAX`] elements, and all indexes are
    /// below k+m.
    #[must_use]
    pub fn decoder(self, sources: &[usize], wanted: &[usize]) -> Transform {
        let k = self.data();
        let generator = self.generator();
        let row = |index: &usize| &generator[index * k..][..k];
        assert_eq!(sources.len(), k, "a decoder has k sources");
        let mut known: Vec<u8> = sources.iter().flat_map(row).copied().collect();
        let mut inverse = vec![0; k * k];
        // SAFETY: both matrices have k x k bytes.
        let is_singular =
            unsafe { gf_invert_matrix(known.as_mut_ptr(), inverse.as_mut_ptr(), k as c_int) } != 0;
        assert!(!is_singular, "the sources {sources:?} are not distinct");
        let product = |row: &[u8], column: usize| {
            (0..k).fold(0, |sum, at| sum ^ gf_mul(row[at], inverse[at * k + column]))
        };
        let rows = wanted.iter().map(row).flat_map(|row| (0..k).map(move |column| product(row, column)));
        Transform::new(k, &rows.collect::<Vec<_>>())
    }

    /// Returns the k+m rows of the generator matrix: the identity above a Cauchy matrix. Unlike with a
    /// Vandermonde matrix, any k of its rows are independent for all k and m.
    fn generator(self) -> Vec<u8> {
        let mut matrix = vec![0; self.shards() * self.data()];
        // SAFETY: the matrix has that many rows and columns.
        unsafe { gf_gen_cauchy1_matrix(matrix.as_mut_ptr(), self.shards() as c_int, self.data.into()) };
        matrix
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

/// A linear transform that computes some shards from k others.
pub struct Transform {
    inputs: usize,
    outputs: usize,
    /// ISA-L writes the tables as 64-bit words on some processors.
    tables: Vec<u64>,
}

impl Transform {
    /// Creates the transform whose `matrix` has one row of `inputs` coefficients per output.
    fn new(inputs: usize, matrix: &[u8]) -> Self {
        let outputs = matrix.len() / inputs;
        assert!((1..=SHARDS_MAX).contains(&outputs), "a transform has {outputs} outputs");
        let mut tables = vec![0_u64; inputs * outputs * TABLE_WORDS];
        // SAFETY: the matrix has at least `inputs * outputs` coefficients, and there is a table for each.
        unsafe {
            ec_init_tables(inputs as c_int, outputs as c_int, matrix.as_ptr(), tables.as_mut_ptr().cast())
        };
        Self { inputs, outputs, tables }
    }

    /// Computes `outputs` from `inputs`, which are the same byte range of each shard.
    ///
    /// # Panics
    /// If the number of inputs or outputs is not that of the transform, or if their lengths differ or reach
    /// 2 GiB.
    pub fn apply(&self, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
        assert_eq!((inputs.len(), outputs.len()), (self.inputs, self.outputs), "wrong number of shards");
        let len = inputs[0].len();
        let mut from = [std::ptr::null(); SHARDS_MAX];
        let mut to = [std::ptr::null_mut(); SHARDS_MAX];
        for (pointer, input) in from.iter_mut().zip(inputs) {
            assert_eq!(input.len(), len, "the shards differ in length");
            *pointer = input.as_ptr();
        }
        for (pointer, output) in to.iter_mut().zip(outputs) {
            assert_eq!(output.len(), len, "the shards differ in length");
            *pointer = output.as_mut_ptr();
        }
        if len == 0 {
            return;
        }
        let len = c_int::try_from(len).expect("a shard is smaller than 2 GiB");
        let columns = self.inputs as c_int;
        let rows = self.outputs as c_int;
        // SAFETY: the tables were built for these dimensions, and each of the first `columns` and `rows`
        // pointers is valid for `len` bytes. ISA-L writes only the outputs, which are exclusively borrowed, and
        // requires no alignment.
        unsafe {
            ec_encode_data(len, columns, rows, self.tables.as_ptr().cast(), from.as_ptr(), to.as_ptr())
        };
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::subsequence;

    use super::*;

    /// Multiplies modulo x^8 + x^4 + x^3 + x^2 + 1, independently of ISA-L.
    fn multiply(mut left: u8, right: u8) -> u8 {
        (0..8).fold(0, |product, bit| {
            let term = left * (right >> bit & 1);
            left = left << 1 ^ (0x1d * (left >> 7));
            product ^ term
        })
    }

    fn apply(transform: &Transform, inputs: &[&[u8]]) -> Vec<Vec<u8>> {
        let mut outputs = vec![vec![0xee; inputs[0].len()]; transform.outputs];
        transform.apply(inputs, &mut outputs.iter_mut().map(Vec::as_mut_slice).collect::<Vec<_>>());
        outputs
    }

    /// Returns a code, its data shards, and k of its indexes in any order.
    fn stripes() -> impl Strategy<Value = (Code, Vec<Vec<u8>>, Vec<usize>)> {
        let codes = (1..20_u8).prop_flat_map(|k| (1..=20 - k).prop_map(move |m| Code::new(k, m).unwrap()));
        (codes, 0..300_usize).prop_flat_map(|(code, len)| {
            let data = prop::collection::vec(prop::collection::vec(any::<u8>(), len), code.data());
            (Just(code), data, subsequence(Vec::from_iter(0..code.shards()), code.data()).prop_shuffle())
        })
    }

    proptest! {
        #[test]
        fn parity_follows_the_documented_formula((code, data, _) in stripes()) {
            let parity = apply(&code.encoder(), &data.iter().map(Vec::as_slice).collect::<Vec<_>>());
            for (row, parity) in (code.data..).zip(parity) {
                let mut expected = vec![0; parity.len()];
                for (column, shard) in (0..).zip(&data) {
                    let factor = (1..=255).find(|it| multiply(*it, row ^ column) == 1).unwrap();
                    expected.iter_mut().zip(shard).for_each(|(sum, byte)| *sum ^= multiply(factor, *byte));
                }
                prop_assert_eq!(parity, expected);
            }
        }

        #[test]
        fn any_k_shards_determine_all((code, mut shards, sources) in stripes()) {
            shards.extend(apply(&code.encoder(), &shards.iter().map(Vec::as_slice).collect::<Vec<_>>()));
            let decoder = code.decoder(&sources, &Vec::from_iter(0..code.shards()));
            let inputs: Vec<_> = sources.iter().map(|index| shards[*index].as_slice()).collect();
            prop_assert_eq!(&apply(&decoder, &inputs), &shards);
        }
    }

    #[test]
    fn limits() {
        assert!(Code::new(17, 3).is_some() && Code::new(1, 1).is_some());
        assert_eq!([Code::new(0, 1), Code::new(4, 0), Code::new(18, 3), Code::new(255, 2)], [None; 4]);
    }

    #[test]
    #[should_panic(expected = "not distinct")]
    fn a_repeated_source_panics() {
        let _ = Code::new(2, 1).unwrap().decoder(&[1, 1], &[0]);
    }

    #[test]
    #[should_panic(expected = "differ in length")]
    fn a_short_output_panics() {
        Code::new(2, 1).unwrap().encoder().apply(&[&[0; 64], &[0; 64]], &mut [&mut [0; 63]]);
    }
}

//! Extends a CRC-32C by bytes of which only the length and the checksum are known.
//!
//! Hashes of the store therefore do not depend on which values are in memory. `crc32c::crc32c_combine` has the same result,
//! but builds its tables on every call, which is too slow for a hash of millions of records.

/// The generator polynomial of CRC-32C. Polynomials are reflected: the highest bit is the coefficient of x^0.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Element `n` is x^(8 * 2^n), the factor by which 2^n further bytes shift a checksum.
const SHIFTS: [u32; 32] = {
    let (mut shifts, mut n) = ([1 << (31 - 8); 32], 1);
    while n < shifts.len() {
        shifts[n] = multiply(shifts[n - 1], shifts[n - 1]);
        n += 1;
    }
    shifts
};

/// The checksum of two concatenated byte strings, given their checksums and the length of the second.
pub(super) fn concatenate(first: u32, second: u32, second_len: usize) -> u32 {
    let bits = (0..SHIFTS.len()).filter(|bit| second_len >> bit & 1 == 1);
    bits.fold(first, |sum, bit| multiply(sum, SHIFTS[bit])) ^ second
}

const fn multiply(mut left: u32, mut right: u32) -> u32 {
    let mut product = 0;
    while left != 0 {
        product ^= right * (left >> 31);
        left <<= 1;
        right = (right >> 1) ^ (POLYNOMIAL * (right & 1));
    }
    product
}

#[cfg(test)]
mod tests {
    proptest::proptest! {
        #[test]
        fn the_result_is_that_of_the_library(first: u32, second: u32, len in 1..u32::MAX as usize) {
            assert_eq!(super::concatenate(first, second, len), crc32c::crc32c_combine(first, second, len));
        }
    }
}

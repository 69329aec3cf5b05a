//! Unsigned LEB128 numbers, as gossip and `usage.log` store them.

/// The length of the largest number, in bytes.
pub(crate) const MAX_LENGTH: usize = 10;

pub(crate) fn put_number(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push((number as u8) | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Decodes a number and advances `bytes` past it. Accepts padding with zero digits.
pub(crate) fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let length = 1 + bytes.iter().take(MAX_LENGTH).position(|byte| *byte < 0x80)?;
    let number = bytes.split_off(..length)?.iter().rev().fold(0, |number, byte| number << 7 | u128::from(byte & 0x7f));
    number.try_into().ok()
}

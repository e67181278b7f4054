//! The identity of an nRF52840, as a file for a debug probe.
//!
//! The template reads the identity from the UICR. That is flash, which a plain write to memory does not
//! change. So a probe has to download the identity like a program.

/// The address of UICR.CUSTOMER.
const ADDRESS: u32 = 0x1000_1080;
/// The value of a word that was never written.
const BLANK: u32 = u32::MAX;
/// The length of `FOUNDERS` in the template.
const MAX_FOUNDERS: u32 = 7;

// The types of records in Intel HEX.
const DATA: u8 = 0;
const END_OF_FILE: u8 = 1;
const UPPER_ADDRESS: u8 = 4;

/// The words that the template for the nRF52840 reads at each boot.
#[derive(Clone, Copy, Debug)]
pub struct Identity([u32; 3]);

impl Identity {
    /// Board `id` of a cluster whose first voters have the IDs from 1 to `founders`. A board that joins later
    /// names the voter that it `replaces`.
    ///
    /// # Errors
    /// The board could not start with these numbers. The text names the rule.
    pub fn new(id: u32, founders: u32, replaces: Option<u32>) -> Result<Self, &'static str> {
        if id == 0 || id == BLANK || replaces == Some(0) {
            return Err("an ID is a number from 1 to 4294967294");
        }
        if !(1..=MAX_FOUNDERS).contains(&founders) {
            return Err("the template has 1 to 7 first voters");
        }
        if replaces.is_some_and(|replaced| id <= replaced.max(founders)) {
            return Err("a replacement needs a greater ID than any member has had");
        }
        Ok(Self([id, founders, replaces.unwrap_or(BLANK)]))
    }

    /// The lines of a file in Intel HEX.
    #[must_use]
    pub fn to_hex(self) -> String {
        let [upper @ .., _, _] = ADDRESS.to_be_bytes();
        let [_, _, lower @ ..] = ADDRESS.to_be_bytes();
        let words = self.0.map(u32::to_le_bytes).concat();

        let records = [
            record(UPPER_ADDRESS, [0, 0], &upper),
            record(DATA, lower, &words),
            record(END_OF_FILE, [0, 0], &[]),
        ];
        records.join("\n")
    }
}

fn record(kind: u8, address: [u8; 2], data: &[u8]) -> String {
    let Ok(len) = u8::try_from(data.len()) else { unreachable!("an identity has 12 bytes") };
    let mut bytes = [&[len][..], &address, &[kind], data].concat();

    // The bytes of a record add up to zero.
    let checksum = bytes.iter().fold(0_u8, |sum, &byte| sum.wrapping_sub(byte));
    bytes.push(checksum);

    let digits: Vec<_> = bytes.iter().map(|byte| format!("{byte:02X}")).collect();
    format!(":{}", digits.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacement_has_its_golden_bytes() {
        let hex = ":020000041000EA\n:0C1080000400000003000000020000005B\n:00000001FF";
        assert_eq!(Identity::new(4, 3, Some(2)).map(Identity::to_hex).as_deref(), Ok(hex));
    }

    #[test]
    fn identity_that_cannot_start_is_refused() {
        assert!(Identity::new(31, 7, None).is_ok());
        for (id, founders) in [(0, 3), (BLANK, 3), (1, 0), (1, 8)] {
            assert!(Identity::new(id, founders, None).is_err(), "{id} of {founders}");
        }
        for (id, replaced) in [(3, 2), (4, 4), (4, 0)] {
            assert!(Identity::new(id, 3, Some(replaced)).is_err(), "{id} replaces {replaced}");
        }
    }
}

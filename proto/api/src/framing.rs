//! Finds the lengths of gRPC messages before their bytes arrive, for the budgets of both sides.

/// A gRPC message begins with one byte of flags and four of length.
const PREFIX_BYTES: usize = 5;

/// Tracks the boundaries of gRPC messages in a byte stream.
#[derive(Default)]
pub struct Messages {
    /// The number of bytes received of the current message, including its prefix.
    arrived: usize,
    /// The message length, from the last four bytes of the prefix.
    length: u32,
    largest: usize,
}

impl Messages {
    /// Consumes `data` and returns the size of the largest message so far.
    pub fn largest_after(&mut self, mut data: &[u8]) -> usize {
        while let Some(first) = data.first() {
            let taken = if self.arrived < PREFIX_BYTES {
                self.length = (self.length << 8) | u32::from(*first);
                1
            } else {
                self.missing().min(data.len())
            };
            data = data.get(taken..).unwrap_or_default();
            self.arrived = self.arrived.saturating_add(taken);
            if self.arrived >= PREFIX_BYTES {
                self.largest = self
                    .largest
                    .max(PREFIX_BYTES.saturating_add(self.length as usize));
            }
            if self.missing() == 0 {
                self.arrived = 0;
            }
        }
        self.largest
    }

    const fn missing(&self) -> usize {
        PREFIX_BYTES
            .saturating_add(self.length as usize)
            .saturating_sub(self.arrived)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_stream_counts_as_its_largest_message_however_it_is_cut() {
        let message = |length: u32| {
            [
                &[0][..],
                &length.to_be_bytes(),
                &vec![0xff; length as usize],
            ]
            .concat()
        };
        let stream = [3, 0, 300, 0, 299, 1].map(message).concat();
        for size in 1..=stream.len() {
            let mut messages = Messages::default();
            assert_eq!(
                stream
                    .chunks(size)
                    .map(|part| messages.largest_after(part))
                    .max(),
                Some(305)
            );
        }
    }
}

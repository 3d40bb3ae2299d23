//! Writes a record with arbitrary bytes as a header name, which the client library cannot do.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

/// Writes one record to partition 0 with a version 3 `Produce` request.
pub fn write(broker: &str, topic: &str, value: &[u8], header: &[u8]) {
    let record = [
        &[0, 0, 0][..], // attributes, timestamp delta, offset delta
        &varint(-1),    // no key
        &sized(value),
        &varint(1),
        &sized(header),
        &varint(-1),
    ]
    .concat();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    let now = i64::try_from(now.as_millis()).unwrap().to_be_bytes();
    // The fields are attributes, last offset, timestamps, an absent producer (all -1), and one record.
    let checked = [&[0; 6][..], &now, &now, &[0xff; 14], &[0, 0, 0, 1], &sized(&record)].concat();
    let batch = [&[0; 4][..], &[2], &crc32c(&checked).to_be_bytes(), &checked].concat();
    let batch = [&[0; 8][..], &long(batch.len()), &batch].concat();
    let name = [&u16::try_from(topic.len()).unwrap().to_be_bytes()[..], topic.as_bytes()].concat();
    let one = long(1);
    // The header selects `Produce` v3, correlation ID 7, no client ID, no transaction, acks=1 and a 10 s
    // timeout.
    let head = [0, 0, 0, 3, 0, 0, 0, 7, 0xff, 0xff, 0xff, 0xff, 0, 1, 0, 0, 0x27, 0x10];
    let request = [&head[..], &one, &name, &one, &[0; 4], &long(batch.len()), &batch].concat();
    let mut stream = TcpStream::connect(broker).unwrap();
    stream.write_all(&[&long(request.len())[..], &request].concat()).unwrap();
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    let mut answer = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut answer).unwrap();
    let code = 4 + 4 + name.len() + 4 + 4;
    assert_eq!(answer[code..code + 2], [0, 0], "the broker refused the record: {answer:?}");
}

fn long(number: usize) -> [u8; 4] {
    u32::try_from(number).unwrap().to_be_bytes()
}

fn sized(bytes: &[u8]) -> Vec<u8> {
    [varint(i64::try_from(bytes.len()).unwrap()), bytes.to_vec()].concat()
}

/// Encodes a zigzag varint.
fn varint(number: i64) -> Vec<u8> {
    let mut rest = ((number << 1) ^ (number >> 63)) as u64;
    let mut bytes = Vec::new();
    while rest > 0x7f {
        bytes.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    bytes.push(rest as u8);
    bytes
}

fn crc32c(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!0, |sum, byte| {
        (0..8).fold(sum ^ u32::from(*byte), |sum, _| (sum >> 1) ^ (0x82f6_3b78 & (sum & 1).wrapping_neg()))
    })
}

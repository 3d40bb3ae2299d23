//! The replay window of a stream, which lets each sequence number be consumed once.
//!
//! Events may arrive out of order within [`SPAN`] numbers. Bitmaps exist only while the window has holes. The
//! audit log records old holes, and the unused numbers that an advancing window closes. See
//! `docs/reference/effects.md`, section 3.

use cybermesh_model::rows::{CHUNK_SEQS, Chunk, Conduct, ProducerId, STREAMS_MAX, Stream, keys, read};
use cybermesh_model::view::{View, ViewError};
use cybermesh_proto::Count;
use cybermesh_proto::audit::{AuditEntry, SeqRange};
use cybermesh_proto::event::BareEvent;

use crate::context::BlockContext;
use crate::marks::StreamMarks;

/// The window size: a stream may run 524,288 sequence numbers ahead of its first hole. An advance leaves about half
/// of them open at least.
pub const SPAN: u64 = 1 << 19;

/// The maximum number of chunks in a window. A window that starts inside a chunk touches one extra chunk.
const CHUNKS_MAX: u64 = SPAN / CHUNK_SEQS + 1;

/// The maximum number of chunks that one event scans for holes.
const CHUNKS_SCANNED_MAX: u32 = 4;

/// The result of claiming a sequence number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SeqClaim {
    /// The number was free and is now used.
    Granted,
    /// The event is a duplicate, or no mark is available to prove a conflict.
    Used,
    /// A different event used the number.
    UsedByAnother,
    /// The number is beyond the window, and the window cannot advance yet.
    BeyondWindow,
    /// The producer may not begin another stream.
    TooManyStreams,
}

/// Returns whether a sequence number is used or closed.
pub fn is_used(view: &dyn View, producer: ProducerId<'_>, stream: u32, seq: u64) -> Result<bool, ViewError> {
    let Some(window) = read::<Stream>(view, &keys::stream(producer, stream))? else { return Ok(false) };
    if seq < window.low || seq > window.top {
        return Ok(seq < window.low);
    }
    let (chunk, offset) = split(seq);
    Ok(read::<Chunk>(view, &keys::chunk(producer, stream, chunk))?
        .is_some_and(|chunk| chunk.contains(offset)))
}

/// Returns whether `seq`, which is beyond the window, advances it without waiting. That requires that at least a quarter
/// of the numbers from `low` up to `seq` are used.
///
/// The rule must look at the whole window. If it judged only the numbers left behind, an old hole would refuse new events,
/// and these would leave the next hole.
#[must_use]
pub fn moves_at_once(stream: &Stream, seq: u64) -> bool {
    stream.above.saturating_mul(4) >= seq.saturating_sub(stream.low)
}

/// The window of one stream during an update.
struct Window<'r, 'a> {
    ctx: &'r mut BlockContext<'a>,
    producer: ProducerId<'r>,
    number: u32,
    stream: Stream,
}

/// Claims the sequence number of an event. `key` is that of the event's stream.
///
/// While a stream has no holes, each event only moves the window's row in place. A bundle thus claims its range without
/// a read or a copy for each event.
pub(crate) fn claim(
    ctx: &mut BlockContext<'_>,
    producer: ProducerId<'_>,
    key: &[u8],
    event: &BareEvent,
) -> Result<SeqClaim, ViewError> {
    let (number, seq) = (event.event().stream, event.event().seq);
    let place = ctx.state.place::<Stream>(key)?;
    let stream = match ctx.state.streams.take(place) {
        Some(stream) => stream,
        None if begin_stream(ctx, producer)? => Stream::default(),
        None => return Ok(SeqClaim::TooManyStreams),
    };
    let top = stream.top;
    let mut window = Window { ctx, producer, number, stream };
    let mut claim = window.claim(seq)?;
    if claim == SeqClaim::Granted {
        window.report_gaps()?;
    }
    let mut stream = window.stream;
    let mut marks = StreamMarks { producer, number, stream: &mut stream };
    match claim {
        SeqClaim::Granted => marks.record(ctx, top, seq, event.id())?,
        SeqClaim::Used if marks.record_conflict(ctx, seq, event.id())? => claim = SeqClaim::UsedByAnother,
        _ => {}
    }
    ctx.state.streams.set(place, Some(stream));
    Ok(claim)
}

fn begin_stream(ctx: &mut BlockContext<'_>, producer: ProducerId<'_>) -> Result<bool, ViewError> {
    let key = keys::conduct(producer);
    let mut conduct: Conduct = ctx.state.get_or_default(&key)?;
    if conduct.streams >= STREAMS_MAX {
        return Ok(false);
    }
    conduct.streams = conduct.streams.saturating_add(1);
    ctx.state.put(key, conduct)?;
    Ok(true)
}

/// Splits a sequence number into its chunk and its offset in the chunk.
const fn split(seq: u64) -> (u64, u64) {
    let offset = seq.saturating_sub(1);
    (offset / CHUNK_SEQS, offset % CHUNK_SEQS)
}

/// Returns the first sequence number of a chunk.
const fn start(chunk: u64) -> u64 {
    chunk.saturating_mul(CHUNK_SEQS).saturating_add(1)
}

impl Window<'_, '_> {
    fn claim(&mut self, seq: u64) -> Result<SeqClaim, ViewError> {
        if seq < self.stream.low {
            return Ok(SeqClaim::Used);
        }
        if seq < self.stream.low.saturating_add(SPAN) {
            return self.consume(seq);
        }
        if moves_at_once(&self.stream, seq) {
            self.advance_past(seq.saturating_sub(SPAN))?;
            return self.consume(seq);
        }
        let since = *self.stream.beyond_since_ms.get_or_insert(self.ctx.now_ms);
        if self.ctx.now_ms < since.saturating_add(self.ctx.parameters.gap_ms) {
            return Ok(SeqClaim::BeyondWindow);
        }
        // A stream that keeps losing numbers, as to a quota, would stop again at once. It gets half a window of
        // room, and its next wait runs while it uses that room.
        self.advance_past(seq.saturating_sub(SPAN / 2))?;
        let claim = self.consume(seq)?;
        self.stream.beyond_since_ms = Some(self.ctx.now_ms);
        Ok(claim)
    }

    /// Uses a number within the window.
    fn consume(&mut self, seq: u64) -> Result<SeqClaim, ViewError> {
        let (number, offset) = split(seq);
        if seq > self.stream.low {
            let mut chunk = self.used_in(number)?.unwrap_or_else(|| Chunk::new(self.ctx.now_ms, 0));
            if chunk.contains(offset) {
                return Ok(SeqClaim::Used);
            }
            chunk.set(offset);
            self.stream.above = self.stream.above.saturating_add(1);
            self.ctx.state.put(self.key(number), chunk)?;
        } else if self.stream.top < seq {
            // The common case needs no bitmap: the event is in order and the stream has no holes.
            self.move_to(seq.saturating_add(1));
            self.stream.top = seq;
            return Ok(SeqClaim::Granted);
        } else {
            self.skip_one(number, offset)?;
        }
        self.stream.top = self.stream.top.max(seq);
        self.advance_low()?;
        Ok(SeqClaim::Granted)
    }

    /// Advances `low` by one, and deletes the bitmap if `low` leaves its chunk.
    fn skip_one(&mut self, number: u64, offset: u64) -> Result<(), ViewError> {
        self.move_to(self.stream.low.saturating_add(1));
        let behind = offset.saturating_add(1) >= CHUNK_SEQS;
        if behind { self.delete_chunk(number) } else { Ok(()) }
    }

    /// Advances the window to the first chunk above `seq`.
    fn advance_past(&mut self, seq: u64) -> Result<(), ViewError> {
        let new_start = seq.div_ceil(CHUNK_SEQS);
        self.close_chunks(split(self.stream.low).0, new_start)?;
        self.move_to(start(new_start));
        Ok(())
    }

    /// Closes the chunks `first..end` and logs their unused sequence numbers.
    fn close_chunks(&mut self, first: u64, end: u64) -> Result<(), ViewError> {
        let mut empty_from = first;
        let mut used = 0_u64;
        for number in first..end.min(first.saturating_add(CHUNKS_MAX)) {
            let Some(chunk) = self.used_in(number)? else { continue };
            used = used.saturating_add(chunk.used());
            self.close_empty(empty_from, number);
            empty_from = number.saturating_add(1);
            if !chunk.is_full() {
                let range = self.seq_range(number, empty_from, Some(&chunk));
                self.ctx.audit.push(AuditEntry::GapClosed(range));
            }
            self.delete_chunk(number)?;
        }
        self.close_empty(empty_from, end);
        // `used` includes the numbers below `low`, which `above` does not count.
        let closed = used.saturating_sub(split(self.stream.low).1);
        self.stream.above = self.stream.above.saturating_sub(closed);
        Ok(())
    }

    /// Logs a range of chunks that were closed entirely unused.
    fn close_empty(&mut self, first: u64, end: u64) {
        if first < end {
            let range = self.seq_range(first, end, None);
            self.ctx.audit.push(AuditEntry::GapClosed(range));
        }
    }

    /// Advances `low` to the first hole and deletes the bitmaps behind it. The chunk of `low` keeps a bitmap
    /// only while holes remain.
    fn advance_low(&mut self) -> Result<(), ViewError> {
        loop {
            let (number, offset) = split(self.stream.low);
            let holes = self.stream.top >= self.stream.low;
            let Some(chunk) = self.chunk(number)? else {
                if holes && offset > 0 {
                    self.ctx.state.put(self.key(number), Chunk::new(self.ctx.now_ms, offset))?;
                }
                return Ok(());
            };
            if !holes {
                return self.delete_chunk(number);
            }
            if let Some(hole) = chunk.first_hole(offset) {
                self.skip_used(start(number).saturating_add(hole));
                return if self.stream.top < self.stream.low { self.delete_chunk(number) } else { Ok(()) };
            }
            self.skip_used(start(number.saturating_add(1)));
            self.delete_chunk(number)?;
        }
    }

    fn delete_chunk(&mut self, number: u64) -> Result<(), ViewError> {
        let key = self.key(number);
        if self.ctx.state.get::<Chunk>(&key)?.is_some() {
            self.ctx.state.delete::<Chunk>(key)
        } else {
            Ok(())
        }
    }

    /// Advances `low` over numbers that were used out of order.
    fn skip_used(&mut self, low: u64) {
        let passed = low.saturating_sub(self.stream.low);
        self.stream.above = self.stream.above.saturating_sub(passed);
        self.move_to(low);
    }

    fn move_to(&mut self, low: u64) {
        if low != self.stream.low {
            self.stream.low = low;
            self.stream.beyond_since_ms = None;
        }
    }

    /// Logs chunks whose holes are older than `max_age_ms`, oldest first and a few for each event.
    fn report_gaps(&mut self) -> Result<(), ViewError> {
        let newest = split(self.stream.top).0;
        let mut number = self.stream.unreported.max(split(self.stream.low).0);
        for _ in 0..CHUNKS_SCANNED_MAX {
            // Without holes, no chunk needs a look.
            if number > newest || self.stream.top < self.stream.low {
                break;
            }
            if let Some(chunk) = self.used_in(number)? {
                let seq = |hole: u64| start(number).saturating_add(hole);
                let holes = chunk.first_hole(0).is_some_and(|hole| seq(hole) < self.stream.top);
                let due = chunk.created_ms.saturating_add(self.ctx.parameters.max_age_ms);
                if holes && self.ctx.now_ms < due {
                    break;
                }
                if holes {
                    let range = self.seq_range(number, number.saturating_add(1), Some(&chunk));
                    self.ctx.audit.push(AuditEntry::Gap(range));
                } else if number == newest {
                    break;
                }
            } else if number == newest {
                break;
            }
            number = number.saturating_add(1);
        }
        self.stream.unreported = number;
        Ok(())
    }

    fn seq_range(&self, first: u64, end: u64, chunk: Option<&Chunk>) -> SeqRange {
        SeqRange {
            kid: self.producer.kid,
            stream: self.number,
            first: Count::new(start(first)),
            last: Count::new(start(end).saturating_sub(1)),
            bitmap: chunk.map(|chunk| chunk.bits),
        }
    }

    fn chunk(&mut self, number: u64) -> Result<Option<Chunk>, ViewError> {
        let key = self.key(number);
        Ok(self.ctx.state.get::<Chunk>(&key)?.cloned())
    }

    /// Returns a chunk's bitmap with the numbers below `low` set, or `None` if the chunk is unused.
    fn used_in(&mut self, number: u64) -> Result<Option<Chunk>, ViewError> {
        let (at, below) = split(self.stream.low);
        let used = if number == at { below } else { 0 };
        let mut chunk = self.chunk(number)?;
        if used > 0 {
            chunk.get_or_insert_with(|| Chunk::new(self.ctx.now_ms, 0)).fill(used);
        }
        Ok(chunk)
    }

    fn key(&self, number: u64) -> Vec<u8> {
        keys::chunk(self.producer, self.number, number)
    }
}

//! The replay window of a stream, which lets each sequence number be consumed once.
//!
//! Events may arrive in any order, and jump any distance. A stream with holes has a bitmap for its
//! lowest chunk, and for each higher chunk with a used number. Beyond `chunks_max`, a new bitmap
//! closes the oldest holes if those are `gap_ms` old. Until then it is refused if more than
//! `chunks_max` bitmaps are not full. The audit log records old holes and closed numbers. See
//! `docs/spec/effects.md`, section 3.

use cybermesh_model::rows::{CHUNK_SEQS, Chunk, Conduct, ProducerId, Stream, StreamLimits, keys};
use cybermesh_model::view::Result;
use cybermesh_proto::Count;
use cybermesh_proto::audit::{AuditEntry, SeqRange};
use cybermesh_proto::event::BareEvent;

use super::marks::StreamMarks;
use crate::context::BlockContext;
use crate::context::state::SlotIndex;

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
    /// The number needs another bitmap, and the oldest holes are too young to close.
    WindowFull,
    /// The producer may not begin another stream.
    TooManyStreams,
}

/// The window of one stream during an update.
struct Window<'r, 'a> {
    ctx: &'r mut BlockContext<'a>,
    producer: ProducerId<'r>,
    stream_number: u32,
    stream: Stream,
    limits: StreamLimits,
}

/// The next bitmap above some chunk.
struct NextBitmap {
    /// The number of the bitmap's chunk.
    number: u64,
    /// The time of the bitmap. The holes directly below it have existed since then.
    since_ms: u64,
}

/// Claims the sequence number of an event. `slot` has the row of the event's stream.
///
/// While a stream has no holes, each event only moves the window's row in place. A bundle thus
/// claims its range without a read or a copy for each event.
pub(crate) fn claim(
    ctx: &mut BlockContext<'_>,
    producer: ProducerId<'_>,
    limits: StreamLimits,
    slot: SlotIndex,
    event: &BareEvent,
) -> Result<SeqClaim> {
    let stream_number = event.event().stream;
    let seq = event.event().seq;
    let stream = match ctx.state.streams.take(slot) {
        Some(stream) => stream,
        None => {
            if !begin_stream(ctx, producer, limits)? {
                return Ok(SeqClaim::TooManyStreams);
            }
            Stream::default()
        }
    };

    let previous_top = stream.top;
    let mut window = Window {
        ctx,
        producer,
        stream_number,
        stream,
        limits,
    };
    let mut claim = window.claim(seq)?;
    let has_holes = window.stream.chunks > 0;
    if claim == SeqClaim::Granted && has_holes {
        window.report_gaps()?;
    }

    // The window knows only that a number is used. The marks tell by which event.
    let mut stream = window.stream;
    let mut marks = StreamMarks {
        producer,
        stream_number,
        stream: &mut stream,
        groups_max: limits.groups,
    };
    if claim == SeqClaim::Granted {
        marks.record(ctx, previous_top, seq, event.id())?;
    } else if claim == SeqClaim::Used {
        let is_conflict = marks.record_conflict(ctx, seq, event.id())?;
        if is_conflict {
            claim = SeqClaim::UsedByAnother;
        }
    }

    ctx.state.streams.set(slot, Some(stream));
    Ok(claim)
}

/// Counts a new stream of a producer. Returns `false` if the producer already has all its streams.
fn begin_stream(
    ctx: &mut BlockContext<'_>,
    producer: ProducerId<'_>,
    limits: StreamLimits,
) -> Result<bool> {
    let key = keys::conduct(producer);
    let mut conduct: Conduct = ctx.state.get_or_default(&key)?;
    if conduct.streams >= limits.streams {
        return Ok(false);
    }
    conduct.streams = conduct.streams.saturating_add(1);
    ctx.state.put(key, conduct)?;
    Ok(true)
}

/// Returns the first sequence number of a chunk.
const fn start(chunk: u64) -> u64 {
    chunk.saturating_mul(CHUNK_SEQS).saturating_add(1)
}

fn is_full(chunk: &Chunk) -> bool {
    chunk.first_hole() == CHUNK_SEQS
}

impl Window<'_, '_> {
    /// Marks a number as used, unless it is used already or the window has no room for it.
    fn claim(&mut self, seq: u64) -> Result<SeqClaim> {
        if seq < self.stream.low {
            return Ok(SeqClaim::Used);
        }
        if self.stream.chunks == 0 {
            // The common case needs no bitmap: the event is in order and the stream has no holes.
            if seq == self.stream.low {
                self.stream.low = seq.saturating_add(1);
                self.stream.top = seq;
                return Ok(SeqClaim::Granted);
            }
            // The event leaves the first hole. From now on, the chunk of `low` needs a bitmap.
            self.open(self.lowest())?;
        }

        let (number, offset) = Chunk::place(seq);
        let mut chunk = match self.chunk(number)? {
            Some(chunk) if chunk.contains(offset) => return Ok(SeqClaim::Used),
            Some(chunk) => chunk,
            None => {
                if self
                    .ctx
                    .parameters
                    .window_wait_ms(&self.stream, self.limits, self.ctx.now_ms)
                    .is_some()
                {
                    return Ok(SeqClaim::WindowFull);
                }
                // A window that is too large only because of full bitmaps refuses nothing. It grows
                // until its oldest holes have been open for `gap_ms`.
                let is_old = self.ctx.now_ms >= self.ctx.parameters.closable_ms(&self.stream);
                if is_old && self.stream.chunks > self.limits.chunks {
                    self.close_oldest(number)?;
                }
                self.open(number)?
            }
        };

        chunk.set(offset);
        if is_full(&chunk) {
            self.stream.full = self.stream.full.saturating_add(1);
        }
        self.ctx.state.put(self.key(number), chunk)?;
        self.stream.top = self.stream.top.max(seq);

        self.release_lowest()?;
        Ok(SeqClaim::Granted)
    }

    /// Returns the bitmap of a chunk, and stores a new one if there is none.
    fn open(&mut self, number: u64) -> Result<Chunk> {
        if let Some(chunk) = self.chunk(number)? {
            return Ok(chunk);
        }

        // A late event inherits the age of its hole, so that no order of events renews a wait.
        let since_ms = self.next_above(number)?.since_ms;
        let used_below_low = self.stream.low.saturating_sub(start(number));
        let chunk = Chunk::new(since_ms, used_below_low);
        self.ctx.state.put(self.key(number), chunk.clone())?;

        // `passed_ms` is the time of the second lowest bitmap, from which the oldest holes age.
        if self.stream.chunks == 1 {
            self.stream.passed_ms = chunk.since_ms;
        }
        self.stream.chunks = self.stream.chunks.saturating_add(1);
        Ok(chunk)
    }

    /// Closes and logs the holes below the second bitmap, but none from the chunk `wanted` on.
    fn close_oldest(&mut self, wanted: u64) -> Result<()> {
        let lowest = self.lowest();
        let above = lowest.saturating_add(1);
        let end = self.next_above(lowest)?.number.min(wanted);

        let chunk = self.open(lowest)?;
        if !is_full(&chunk) {
            self.ctx.audit.push(AuditEntry::GapClosed(self.seq_range(
                lowest,
                above,
                Some(&chunk),
            )));
        }
        // The chunks between have no bitmap, so none of their numbers was used.
        if above < end {
            self.ctx
                .audit
                .push(AuditEntry::GapClosed(self.seq_range(above, end, None)));
        }
        self.advance(start(end))
    }

    /// Deletes the lowest bitmap if it has no hole. One bitmap for each event bounds the work of a
    /// block.
    fn release_lowest(&mut self) -> Result<()> {
        let offset = self.open(self.lowest())?.first_hole();
        let first_unused = start(self.lowest()).saturating_add(offset);

        // An unused number above `top` is no hole, because no event has passed it yet.
        if offset == CHUNK_SEQS || first_unused > self.stream.top {
            self.advance(first_unused)?;
        }
        Ok(())
    }

    /// Deletes the lowest bitmap, and lets the window begin at `low`.
    fn advance(&mut self, low: u64) -> Result<()> {
        if is_full(&self.open(self.lowest())?) {
            self.stream.full = self.stream.full.saturating_sub(1);
        }
        self.ctx.state.delete::<Chunk>(self.key(self.lowest()))?;
        self.stream.chunks = self.stream.chunks.saturating_sub(1);
        self.stream.low = low;

        // While any bitmap remains, the chunk of `low` must have one too.
        if self.stream.chunks > 0 {
            self.open(self.lowest())?;
            self.stream.passed_ms = self.next_above(self.lowest())?.since_ms;
        }
        Ok(())
    }

    /// Logs holes that are older than `max_age_ms`, oldest first and a few for each event.
    fn report_gaps(&mut self) -> Result<()> {
        let mut number = self.stream.unreported.max(self.lowest());
        for _ in 0..CHUNKS_SCANNED_MAX {
            if start(number) > self.stream.top {
                break;
            }
            let Some(chunk) = self.chunk(number)? else {
                // All chunks up to the next bitmap are unused, and are reported as one gap.
                let next = self.next_above(number)?;
                if self.ctx.now_ms < next.since_ms.saturating_add(self.ctx.parameters.max_age_ms) {
                    break;
                }
                self.ctx
                    .audit
                    .push(AuditEntry::Gap(self.seq_range(number, next.number, None)));
                number = next.number;
                continue;
            };

            let above = number.saturating_add(1);
            let hole = start(number).saturating_add(chunk.first_hole());
            if hole < start(above) {
                let due_ms = chunk
                    .since_ms
                    .saturating_add(self.ctx.parameters.max_age_ms);
                if hole > self.stream.top || self.ctx.now_ms < due_ms {
                    break;
                }
                self.ctx
                    .audit
                    .push(AuditEntry::Gap(self.seq_range(number, above, Some(&chunk))));
            }
            number = above;
        }

        // The next scan resumes here, so each hole is reported once.
        self.stream.unreported = number;
        Ok(())
    }

    /// Describes the numbers of the chunks `first..end` for the audit log.
    fn seq_range(&self, first: u64, end: u64, chunk: Option<&Chunk>) -> SeqRange {
        SeqRange {
            kid: self.producer.kid,
            stream: self.stream_number,
            first: Count::new(start(first)),
            last: Count::new(start(end).saturating_sub(1)),
            bitmap: chunk.map(|chunk| chunk.bits),
        }
    }

    /// Returns the next bitmap above a chunk. If there is none, the result is the next chunk with
    /// the time of this block.
    fn next_above(&mut self, number: u64) -> Result<NextBitmap> {
        let above = number.saturating_add(1);
        if start(above) > self.stream.top {
            return Ok(NextBitmap {
                number: above,
                since_ms: self.ctx.now_ms,
            });
        }
        let (key, next) = self
            .ctx
            .state
            .first_numbered::<Chunk>(self.key(above), &self.key(u64::MAX))?;
        Ok(NextBitmap {
            number: next,
            since_ms: self.ctx.state.get_required::<Chunk>(&key)?.since_ms,
        })
    }

    /// Returns the number of the chunk of `low`.
    const fn lowest(&self) -> u64 {
        Chunk::place(self.stream.low).0
    }

    fn chunk(&mut self, number: u64) -> Result<Option<Chunk>> {
        let key = self.key(number);
        Ok(self.ctx.state.get::<Chunk>(&key)?.cloned())
    }

    fn key(&self, number: u64) -> Vec<u8> {
        keys::chunk(self.producer, self.stream_number, number)
    }
}

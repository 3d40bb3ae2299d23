//! Limits what a bridge or a gateway has in flight, the way TCP limits its segments.
//!
//! A bundle without an outcome after [`PATIENCE`](crate::PATIENCE) goes to a second node, which
//! orders its own copy. A client that queues too much at the nodes therefore multiplies the load
//! that made them slow. A backlog must wait in its source instead.

/// The bounds of an [`AdaptiveWindow`], in the caller's unit of weight.
#[derive(Clone, Copy, Debug)]
pub struct WindowLimits {
    /// The smallest size, however late the answers are.
    pub min: usize,
    /// The size before the first answer.
    pub start: usize,
    /// The largest size.
    pub max: usize,
    /// A timely answer widens the window by its weight divided by this, which is not zero.
    pub growth_divisor: usize,
}

/// A window that grows while it is in use and answers are timely, and halves in a round trip of
/// late answers.
#[derive(Clone, Debug)]
pub struct AdaptiveWindow {
    limits: WindowLimits,
    size: usize,
    in_flight: usize,
}

impl AdaptiveWindow {
    /// Creates an empty window.
    #[must_use]
    pub const fn new(limits: WindowLimits) -> Self {
        Self {
            limits,
            size: limits.start,
            in_flight: 0,
        }
    }

    /// Returns the current size.
    #[must_use]
    pub const fn size(&self) -> usize {
        self.size
    }

    /// Returns whether another request may leave. The last one may overfill the window, so that no
    /// request has to be cut to fit.
    #[must_use]
    pub const fn has_room(&self) -> bool {
        self.in_flight < self.size
    }

    /// Counts a request as in flight.
    pub const fn on_sent(&mut self, weight: usize) {
        self.in_flight = self.in_flight.saturating_add(weight);
    }

    /// Frees the weight of a request, and resizes the window.
    pub fn on_answer(&mut self, weight: usize, is_late: bool) {
        if is_late {
            self.size = self.size.saturating_sub(weight.div_ceil(2));
        } else if self.in_flight >= self.size / 2 {
            let growth = weight.div_ceil(self.limits.growth_divisor);
            self.size = self.size.saturating_add(growth);
        }
        self.size = self.size.clamp(self.limits.min, self.limits.max);
        self.in_flight = self.in_flight.saturating_sub(weight);
    }
}

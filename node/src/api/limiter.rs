//! So many at once; one more, and of the range that most came from, the first has to go. So a range that floods keeps out itself alone.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use cybermesh_net::address_range;
use tokio::task::{AbortHandle, JoinSet};

/// Those who are there, the oldest first. All of them go with it.
pub(crate) struct ConnectionLimiter {
    capacity: usize,
    tasks: JoinSet<()>,
    order: VecDeque<(AbortHandle, IpAddr)>,
}

impl ConnectionLimiter {
    pub(crate) fn new(capacity: usize) -> Self {
        Self { capacity, tasks: JoinSet::new(), order: VecDeque::new() }
    }

    /// Takes one more, and says whence the one came who had to go.
    pub(crate) fn spawn(
        &mut self,
        from: IpAddr,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> Option<IpAddr> {
        while self.tasks.try_join_next().is_some() {}
        if self.order.len() >= self.capacity {
            self.order.retain(|(task, _)| !task.is_finished());
        }
        let evicted = if self.order.len() < self.capacity { None } else { self.evict() };
        self.order.push_back((self.tasks.spawn(task), address_range(from)));
        evicted
    }

    fn evict(&mut self) -> Option<IpAddr> {
        let mut counts = BTreeMap::new();
        for (_, range) in &self.order {
            *counts.entry(*range).or_insert(0) += 1;
        }
        // Of several that are equally full, the one with the oldest: no address is better than another.
        let highest = counts.values().copied().max()?;
        let oldest = self.order.iter().position(|(_, range)| counts.get(range) == Some(&highest))?;
        let (task, range) = self.order.remove(oldest)?;
        task.abort();
        Some(range)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::net::Ipv4Addr;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn full_limiter_evicts_oldest_of_busiest_range() {
        let [one, other] = [1, 2].map(|host| IpAddr::from(Ipv4Addr::new(192, 0, 2, host)));
        let mut limiter = ConnectionLimiter::new(3);
        let (guard, mut first) = oneshot::channel::<()>();
        let task = async move {
            let _guard = guard;
            pending().await
        };
        assert_eq!(limiter.spawn(other, pending()), None);
        assert_eq!(limiter.spawn(one, task), None);
        let (done, ended) = oneshot::channel();
        assert_eq!(limiter.spawn(one, async { done.send(()).unwrap() }), None);
        ended.await.unwrap();
        while limiter.order.iter().all(|(task, _)| !task.is_finished()) {
            tokio::task::yield_now().await;
        }
        assert_eq!(limiter.spawn(one, pending()), None);
        assert!(first.try_recv().is_err_and(|error| error == oneshot::error::TryRecvError::Empty));
        assert_eq!(limiter.spawn(other, pending()), Some(one), "the fullest range");
        assert!(first.await.is_err(), "the first one of it went");
        assert_eq!(limiter.spawn(one, pending()), Some(other), "now the other one is");
        assert_eq!(limiter.spawn(other, pending()), Some(one));
        let mut limiter = ConnectionLimiter::new(2);
        for host in [9, 1, 5] {
            let evicted = limiter.spawn(Ipv4Addr::new(192, 0, 2, host).into(), pending());
            assert_eq!(
                evicted,
                (host == 5).then_some(Ipv4Addr::new(192, 0, 2, 9).into()),
                "the oldest of equals"
            );
        }
    }
}

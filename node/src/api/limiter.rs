//! So many at once; one more, and of the place that most came from, the first has to go. So a place that floods keeps out itself alone.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use cybermesh_net::place;
use tokio::task::{AbortHandle, JoinSet};

/// Those who are there, the oldest first. All of them go with it.
pub(crate) struct ConnectionLimiter {
    most: usize,
    tasks: JoinSet<()>,
    order: VecDeque<(AbortHandle, IpAddr)>,
}

impl ConnectionLimiter {
    pub(crate) fn new(most: usize) -> Self {
        Self { most, tasks: JoinSet::new(), order: VecDeque::new() }
    }

    /// Takes one more, and says whence the one came who had to go.
    pub(crate) fn spawn(
        &mut self,
        from: IpAddr,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> Option<IpAddr> {
        while self.tasks.try_join_next().is_some() {}
        if self.order.len() >= self.most {
            self.order.retain(|(task, _)| !task.is_finished());
        }
        let gone = if self.order.len() < self.most { None } else { self.let_go() };
        self.order.push_back((self.tasks.spawn(task), place(from)));
        gone
    }

    fn let_go(&mut self) -> Option<IpAddr> {
        let mut places = BTreeMap::new();
        for (_, place) in &self.order {
            *places.entry(*place).or_insert(0) += 1;
        }
        // Of several that are equally full, the one with the oldest: no address is better than another.
        let most = places.values().copied().max()?;
        let oldest = self.order.iter().position(|(_, place)| places.get(place) == Some(&most))?;
        let (task, place) = self.order.remove(oldest)?;
        task.abort();
        Some(place)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::net::Ipv4Addr;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn the_fullest_place_makes_room_and_who_is_done_needs_none() {
        let [one, other] = [1, 2].map(|host| IpAddr::from(Ipv4Addr::new(192, 0, 2, host)));
        let mut crowd = ConnectionLimiter::new(3);
        let (held, mut first) = oneshot::channel::<()>();
        let task = async move {
            let _held = held;
            pending().await
        };
        assert_eq!(crowd.spawn(other, pending()), None);
        assert_eq!(crowd.spawn(one, task), None);
        let (done, ended) = oneshot::channel();
        assert_eq!(crowd.spawn(one, async { done.send(()).unwrap() }), None);
        ended.await.unwrap();
        while crowd.order.iter().all(|(task, _)| !task.is_finished()) {
            tokio::task::yield_now().await;
        }
        assert_eq!(crowd.spawn(one, pending()), None);
        assert!(first.try_recv().is_err_and(|error| error == oneshot::error::TryRecvError::Empty));
        assert_eq!(crowd.spawn(other, pending()), Some(one), "the fullest place");
        assert!(first.await.is_err(), "the first one of it went");
        assert_eq!(crowd.spawn(one, pending()), Some(other), "now the other one is");
        assert_eq!(crowd.spawn(other, pending()), Some(one));
        let mut crowd = ConnectionLimiter::new(2);
        for host in [9, 1, 5] {
            let gone = crowd.spawn(Ipv4Addr::new(192, 0, 2, host).into(), pending());
            assert_eq!(
                gone,
                (host == 5).then_some(Ipv4Addr::new(192, 0, 2, 9).into()),
                "the oldest of equals"
            );
        }
    }
}

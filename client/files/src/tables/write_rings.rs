//! The rings through which programs write. No lock is passed on before the writes in them have
//! ended (protocol HM6).

use common::sync::Mutex;
use tokio::sync::{mpsc, oneshot};

/// The rings through which one program writes.
#[derive(Debug, Default)]
pub struct WriteRings(Mutex<Vec<mpsc::Sender<Barrier>>>);

/// A ring drops this when it has begun all requests that it had on receiving it, or has ended.
pub type Barrier = oneshot::Sender<()>;

impl WriteRings {
    /// Adds a ring, until the result is closed.
    pub fn add(&self) -> mpsc::Receiver<Barrier> {
        let ((sender, barriers), mut rings) = (mpsc::channel(256), self.0.lock());
        rings.retain(|ring| !ring.is_closed());
        rings.push(sender);
        barriers
    }

    /// Waits until each write that is in a ring now is under way, or will never begin.
    pub(crate) async fn until_begun(&self) {
        let rings = self.0.lock().clone();
        for ring in rings {
            let (barrier, dropped) = oneshot::channel();
            if ring.send(barrier).await.is_ok() {
                let _dropped = dropped.await;
            }
        }
    }
}

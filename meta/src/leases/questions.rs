//! Asks clients for what they hold and no longer use, before a request is refused because of it
//! (protocol LE14).
//!
//! A client ends the sessions of closed files in the background, and reserves more bytes than it
//! needs. The question is a notice. The answer is a request of its own, and not the confirmation of
//! the notice: the client has to send requests first, which may wait for other notices.

use std::{collections::BTreeSet, pin::pin, time::Duration};

use common::{env::Instant, sync::Mutex};
use tokio::sync::Notify;
use types::{
    id::{ClientId, InodeId},
    lease::Fact,
};

use super::LeaseServer;

/// How long the server waits for a client that has a term. The client may have to send buffered
/// data first.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);
/// How often it checks whether the term of that client is over.
const CHECK_EVERY: Duration = Duration::from_millis(200);

/// A client, and the number of a question to it.
type Question = (ClientId, u64);

/// The questions that are not answered.
#[derive(Debug, Default)]
pub(super) struct Questions {
    open: Mutex<BTreeSet<Question>>,
    answered: Notify,
}

/// The questions of one request. They are forgotten when this is dropped.
struct Asked<'a>(&'a Questions, Vec<Question>);

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        let mut open = self.0.open.lock();
        for question in &self.1 {
            open.remove(question);
        }
    }
}

impl LeaseServer {
    /// Asks each of these clients to give up what it holds of a file and no longer uses. Returns
    /// when all have done so, except for those that have no term or take too long. The result is
    /// whether any has answered.
    pub(crate) async fn ask_for_unused(
        &self,
        holders: impl IntoIterator<Item = (ClientId, InodeId)>,
        deadline: Instant,
    ) -> bool {
        let (questions, now) = (&self.questions, self.env.now());
        // The refusal has to arrive before the deadline of the client.
        let until = now + ANSWER_LIMIT.min(deadline.saturating_duration_since(now) / 2);
        let mut asked = Asked(questions, Vec::new());
        for (client, inode) in holders {
            // Random, so that an answer to an earlier server is not taken for this one.
            let number = self.env.random_u64();
            questions.open.lock().insert((client, number));
            asked.1.push((client, number));
            let _heard = self.notify(client, Fact::Unused(inode, number));
        }
        let is_awaited = |it: &Question| self.has_term(it.0) && questions.open.lock().contains(it);
        loop {
            let mut answered = pin!(questions.answered.notified());
            answered.as_mut().enable();
            let now = self.env.now();
            if now >= until || !asked.1.iter().any(is_awaited) {
                let open = questions.open.lock();
                return asked.1.iter().any(|question| !open.contains(question));
            }
            let next = until.min(now + CHECK_EVERY);
            let _answered = self.env.timeout_at(next, answered).await.is_ok();
        }
    }

    /// Takes the answer of a client to the question with this number.
    pub fn take_answer(&self, client: ClientId, number: u64) {
        if self.questions.open.lock().remove(&(client, number)) {
            self.questions.answered.notify_waiters();
        }
    }
}

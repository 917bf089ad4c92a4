//! What a mount answers about itself while no server does.
//!
//! Otherwise `df`, and every other program that looks at all mounts of a machine, would hang until
//! the servers are back.

use std::{pin::pin, time::Duration};

use common::{env::Env, sync::Mutex};
use types::status::Status;

/// How long the servers may take.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);

/// The last answer to a question.
#[derive(Debug)]
pub(super) struct LastKnown<T>(Mutex<Option<T>>);

impl<T> Default for LastKnown<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

/// An answer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Known<T> {
    /// It is from now.
    Now(T),
    /// The servers do not answer. This was their last answer.
    Earlier(T),
}

impl<T: Clone> LastKnown<T> {
    pub(super) fn set(&self, value: T) {
        *self.0.lock() = Some(value);
    }

    /// Waits for an answer. If that takes too long, the last one counts, if there was one.
    ///
    /// # Errors
    /// Those of `asked`.
    pub(super) async fn or_last(
        &self,
        env: &Env,
        asked: impl Future<Output = Result<T, Status>>,
    ) -> Result<Known<T>, Status> {
        let mut asked = pin!(asked);
        let answer = match env.timeout(PATIENCE, asked.as_mut()).await {
            Ok(answer) => answer?,
            Err(_) => {
                let last = self.0.lock().clone();
                if let Some(last) = last {
                    return Ok(Known::Earlier(last));
                }
                asked.await?
            }
        };
        self.set(answer.clone());
        Ok(Known::Now(answer))
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_last_answer_counts_while_there_is_no_other() {
        let (env, known) = (Env::seeded(1), LastKnown::default());
        let late = async {
            env.sleep(2 * PATIENCE).await;
            Ok(1)
        };
        assert_eq!(known.or_last(&env, late).await.unwrap(), Known::Now(1));
        let begin = env.now();
        let asked = known.or_last(&env, pending()).await;
        assert_eq!(asked.unwrap(), Known::Earlier(1));
        assert_eq!(env.now() - begin, PATIENCE);
        let asked = known.or_last(&env, ready(Ok(2))).await;
        assert_eq!(asked.unwrap(), Known::Now(2));
    }
}

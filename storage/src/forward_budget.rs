//! Admission control for updates that wait for a replica behind this one.
//!
//! An update holds memory and a permit of a connection here until the next replica has answered.
//! Chains run in all directions, so nodes that are full of waiting updates could wait for each
//! other in a circle. To prevent that, updates are divided into classes by the number of replicas
//! behind this one. Each class has a budget of its own, and all budgets together are smaller than
//! what the network layer accepts. An update whose class has no budget left is refused at once and
//! is retried. A tail waits for no other replica, so its updates always end. Then so do those of
//! the class before it, and so on up to the heads.

use common::sync::Mutex;
use types::{
    status::{Status, StatusCode},
    user::Sharer,
};

/// The classes: one replica behind, two, three and more.
const CLASSES: usize = 3;
/// Payload bytes of one class. One update is always admitted.
const CLASS_BYTES_MAX: usize = 128 << 20;
/// Updates of one class. Less than a third of the requests that one connection carries at a time.
const CLASS_CHANGES_MAX: usize = 320;
/// So many more, of up to 1 MiB, are for users that have none, so that a flood does not stop them.
const RESERVED: usize = 16;
/// What the network layer must accept: the budgets of all classes, and as much again for tails.
pub(crate) const SERVER_BYTES: usize = (CLASSES + 1) * CLASS_BYTES_MAX;

/// Bounds the updates that wait for a successor, by class, so that nodes cannot wait for each other
/// in a circle.
#[derive(Debug, Default)]
pub(crate) struct ForwardBudget {
    classes: Mutex<[ClassUse; CLASSES]>,
}

#[derive(Debug, Default)]
struct ClassUse {
    /// The user of each update.
    changes: Vec<Sharer>,
    bytes: usize,
}

/// The share of an update in the budget of its class. A tail has no class.
#[derive(Debug)]
pub(crate) struct Share<'a> {
    budget: &'a ForwardBudget,
    class: Option<usize>,
    sharer: Sharer,
    bytes: usize,
}

impl ForwardBudget {
    /// Admits an update of `bytes` that `behind` replicas have to make after this one.
    ///
    /// # Errors
    /// Overloaded: the update is refused.
    pub(crate) fn take(
        &self,
        behind: usize,
        bytes: usize,
        sharer: Sharer,
    ) -> Result<Share<'_>, Status> {
        let class = behind.checked_sub(1).map(|class| class.min(CLASSES - 1));
        if let Some(class) = class {
            let held = &mut self.classes.lock()[class];
            let count = held.changes.len();
            let fits = |more: usize| {
                count < CLASS_CHANGES_MAX + more
                    && held.bytes + bytes <= CLASS_BYTES_MAX + (more << 20)
            };
            if count > 0 && !fits(0) && (!fits(RESERVED) || held.changes.contains(&sharer)) {
                let why = format!("{count} changes wait for the next replica");
                return Err(Status::new(StatusCode::Overloaded, why).refused());
            }
            held.changes.push(sharer);
            held.bytes += bytes;
        }
        Ok(Share {
            budget: self,
            sharer,
            class,
            bytes,
        })
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        if let Some(class) = self.class {
            let held = &mut self.budget.classes.lock()[class];
            let index = held.changes.iter().position(|it| *it == self.sharer);
            held.changes
                .swap_remove(index.expect("each share has an entry"));
            held.bytes -= self.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_class_refuses_and_the_others_do_not() {
        let budget = ForwardBudget::default();
        let shares: Vec<_> = (0..CLASS_CHANGES_MAX)
            .map(|_| budget.take(1, 1, Sharer::Background).unwrap())
            .collect();
        assert_eq!(
            budget.take(1, 1, Sharer::Background).unwrap_err().code,
            StatusCode::Overloaded
        );
        assert!(budget.take(1, 1, Sharer::Urgent).is_ok());
        assert!(
            budget.take(2, 1, Sharer::Background).is_ok()
                && budget.take(0, 1, Sharer::Background).is_ok()
        );
        drop(shares);
        let _big = budget.take(1, CLASS_BYTES_MAX, Sharer::Background).unwrap();
        assert!(budget.take(1, 1, Sharer::Background).is_err());
        assert!(budget.take(0, CLASS_BYTES_MAX, Sharer::Background).is_ok());
    }

    #[test]
    fn one_change_is_always_let_in() {
        let budget = ForwardBudget::default();
        let huge = budget
            .take(9, CLASS_BYTES_MAX * 2, Sharer::Background)
            .unwrap();
        assert!(budget.take(3, 0, Sharer::Background).is_err());
        drop(huge);
        assert!(budget.take(3, 0, Sharer::Background).is_ok());
    }
}

//! Damaged data: a description, and the number of bytes.

/// The lost and wrong bytes that a check has found.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Damage {
    /// Acknowledged bytes that are missing.
    pub(crate) lost: u64,
    /// Bytes with a wrong value, and bytes that should not exist.
    pub(crate) wrong: u64,
    /// A description of each problem.
    pub(crate) found: Vec<String>,
}

impl Damage {
    pub(crate) fn add(&mut self, other: Self) {
        self.lost += other.lost;
        self.wrong += other.wrong;
        self.found.extend(other.found);
    }

    /// Compares the data that was read with the acknowledged data.
    pub(crate) fn compare(&mut self, name: &str, found: &[u8], expected: &[u8]) {
        if found == expected {
            return;
        }
        let differ = |(index, (one, other)): (usize, (&u8, &u8))| (one != other).then_some(index);
        let mut differing = found.iter().zip(expected).enumerate().filter_map(differ);
        let first = differing.next();
        let changed = usize::from(first.is_some()) + differing.count();
        self.lost += expected.len().saturating_sub(found.len()) as u64;
        self.wrong += (changed + found.len().saturating_sub(expected.len())) as u64;
        self.found.push(format!(
            "{name}: {} bytes, {} were acknowledged; {changed} of them differ, from {first:?} on",
            found.len(),
            expected.len()
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_wrong_bytes_are_counted_apart() {
        let mut damage = Damage::default();
        damage.compare("same", b"abc", b"abc");
        assert_eq!(damage, Damage::default());
        damage.compare("short", b"ab", b"abcde");
        assert_eq!((damage.lost, damage.wrong), (3, 0));
        damage.compare("long and changed", b"xbcd", b"abc");
        assert_eq!((damage.lost, damage.wrong), (3, 2));
        assert_eq!(damage.found.len(), 2);
        assert!(damage.found[1].contains("1 of them differ, from Some(0) on"));
    }
}

//! Sums over thousands of shards that are kept up to date as single shards change.

/// Children of a node in a [`SumTree`].
const FANOUT: usize = 16;
/// Levels of a [`SumTree`], including its leaves. Any number of nodes may be on the highest.
const LEVELS: usize = 4;

/// A value that can be accumulated in any order, starting from its default.
pub(crate) trait Sum: Default + Clone + PartialEq {
    fn add(&mut self, other: &Self);
}

impl Sum for usize {
    fn add(&mut self, other: &usize) {
        *self += other;
    }
}

/// Element by element.
impl<S: Sum> Sum for Vec<S> {
    fn add(&mut self, other: &Vec<S>) {
        self.resize(self.len().max(other.len()), S::default());
        self.iter_mut().zip(other).for_each(|(own, other)| own.add(other));
    }
}

/// The least of some values, if there are any.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Least<T>(pub(crate) Option<T>);

/// The greatest of some values, if there are any.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Greatest<T>(pub(crate) Option<T>);

impl<T: Default + Copy + Ord> Sum for Least<T> {
    fn add(&mut self, other: &Least<T>) {
        self.0 = self.0.into_iter().chain(other.0).min();
    }
}

impl<T: Default + Copy + Ord> Sum for Greatest<T> {
    fn add(&mut self, other: &Greatest<T>) {
        self.0 = self.0.max(other.0);
    }
}

/// Defines a struct that is a [`Sum`] field by field.
macro_rules! sum_struct {
    ($(#[$meta:meta])* $vis:vis struct $name:ident {
        $($(#[$field_meta:meta])* $field_vis:vis $field:ident: $kind:ty,)*
    }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Default, PartialEq)]
        $vis struct $name {
            $($(#[$field_meta])* $field_vis $field: $kind,)*
        }

        impl $crate::sum::Sum for $name {
            fn add(&mut self, other: &$name) {
                $($crate::sum::Sum::add(&mut self.$field, &other.$field);)*
            }
        }
    };
}
pub(crate) use sum_struct;

/// A segment tree: a value for each shard number, and their total. It never subtracts, so it can also keep a minimum.
#[derive(Debug, Default)]
pub(crate) struct SumTree<S> {
    levels: [Vec<S>; LEVELS],
    total: S,
}

impl<S: Sum> SumTree<S> {
    pub(crate) fn total(&self) -> &S {
        &self.total
    }

    /// Replaces the values of some shards, which are in ascending order.
    pub(crate) fn update(&mut self, values: impl IntoIterator<Item = (u32, S)>) {
        let mut changed: Vec<(usize, S)> = values
            .into_iter()
            .map(|(shard, value)| (shard as usize, value))
            .collect();
        for level in &mut self.levels {
            let mut parents = Vec::new();
            for (index, value) in changed {
                level.resize(level.len().max(index + 1), S::default());
                if level[index] != value {
                    level[index] = value;
                    parents.push(index / FANOUT);
                }
            }
            if parents.is_empty() {
                return;
            }
            parents.dedup();
            let children = |parent: usize| level[parent * FANOUT..].iter().take(FANOUT);
            changed = parents
                .into_iter()
                .map(|parent| (parent, sum(children(parent))))
                .collect();
        }
        self.total = sum(&self.levels[LEVELS - 1]);
    }
}

pub(crate) fn sum<'a, S: Sum + 'a>(values: impl IntoIterator<Item = &'a S>) -> S {
    let mut total = S::default();
    values.into_iter().for_each(|value| total.add(value));
    total
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::testing::random::Random;

    sum_struct! {
        struct Sample {
            count: usize,
            least: Least<u64>,
        }
    }

    #[test]
    fn total_follows_every_update() {
        let mut random = Random(1);
        let mut tree = SumTree::default();
        let mut values: BTreeMap<u32, Sample> = BTreeMap::new();
        for _ in 0..200 {
            let mut changed = BTreeMap::new();
            for _ in 0..random.below(4) {
                let shard = random.pick(&[0, 1, 15, 16, 255, 256, 4096, 70_000]);
                let count = random.below(3) as usize;
                let least = Least((count > 0).then(|| random.below(100)));
                changed.insert(shard, Sample { count, least });
            }
            values.extend(changed.clone());
            tree.update(changed);
            assert_eq!(*tree.total(), sum(values.values()));
        }
    }
}

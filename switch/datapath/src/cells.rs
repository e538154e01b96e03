//! Counters that one thread updates and any thread can read. With a single writer, an increment needs no locked instruction.

use std::marker::PhantomData;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// One worker's values for a table of `N` counters, indexed by `K`.
///
/// Only the owning worker may update them. A second writer would lose counts.
#[derive(Debug)]
pub struct Cells<K, const N: usize> {
    cells: [AtomicU64; N],
    key: PhantomData<fn(K)>,
}

impl<K, const N: usize> Default for Cells<K, N> {
    fn default() -> Cells<K, N> {
        Cells { cells: [const { AtomicU64::new(0) }; N], key: PhantomData }
    }
}

impl<K: Into<usize>, const N: usize> Cells<K, N> {
    #[inline]
    pub fn add(&self, counter: K, n: u64) {
        let cell = &self.cells[counter.into()];
        cell.store(cell.load(Relaxed).wrapping_add(n), Relaxed);
    }

    /// Subtracts from a gauge, such as the number of open flows.
    #[inline]
    pub fn take(&self, counter: K, n: u64) {
        self.add(counter, n.wrapping_neg());
    }

    pub fn values(&self) -> [u64; N] {
        Cells::sum(std::iter::once(self))
    }

    /// Adds up the values of several workers.
    pub fn sum<'c>(all: impl Iterator<Item = &'c Cells<K, N>>) -> [u64; N]
    where
        K: 'c,
    {
        all.fold([0; N], |sum, cells| {
            std::array::from_fn(|at| sum[at].wrapping_add(cells.cells[at].load(Relaxed)))
        })
    }
}

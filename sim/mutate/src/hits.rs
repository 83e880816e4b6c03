//! The file in which `switches.rs` records the mutants that a run reaches.

use crate::store::{Draw, Store};
use anyhow::{Context, Result};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};

pub struct HitsFile {
    pub path: PathBuf,
    file: File,
    length: usize,
}

impl HitsFile {
    pub fn create(store: &Store, draw: &Draw) -> Result<HitsFile> {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let path = store.dir().join(format!("{}.hits", NEXT.fetch_add(1, Ordering::Relaxed)));
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&path);
        let file = file.with_context(|| format!("cannot write {}", path.display()))?;

        let length = 1 + draw.mutants.iter().map(|mutant| mutant.number).max().unwrap_or(0);
        file.set_len(length as u64)?;
        Ok(HitsFile { path, file, length })
    }

    /// Returns the mutants that were reached since the last call, in ascending order.
    pub fn take(&self) -> Result<Vec<usize>> {
        let mut hits = vec![0; self.length];
        self.file.read_exact_at(&mut hits, 0)?;
        self.file.write_all_at(&vec![0; self.length], 0)?;
        Ok((0..self.length).filter(|number| hits[*number] != 0).collect())
    }
}

impl Drop for HitsFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

//! Runs applications of `LSMStorageEngine`, `async_aof` and `persistence`, whose names are fixed: `programs DIRECTORY`.

#![allow(clippy::needless_update, reason = "a field that is added later belongs to the default")]

use std::path::Path;

type Done = Result<(), Box<dyn std::error::Error>>;

mod async_aof;
mod persistence;
mod storage_engine;

fn main() -> Done {
    let dir = Path::new(&std::env::args().nth(1).ok_or("usage: programs DIRECTORY")?).join("programs");
    let programs: [(&str, fn(&Path) -> Done); 3] =
        [("storage-engine", storage_engine::all), ("async-aof", async_aof::all), ("persistence", persistence::all)];
    for (name, program) in programs {
        let dir = dir.join(name);
        std::fs::create_dir_all(&dir)?;
        program(&dir).map_err(|error| format!("{name}: {error}"))?;
        println!("ok      {name}");
    }
    Ok(std::fs::remove_dir_all(dir)?)
}

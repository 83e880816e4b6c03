//! Simulates complete servers. These tests have their own binary, because they need the log and the allocator.
//!
//! `full_disk` and `key_rotation` repeat a scenario with a fault at each disk operation in turn. They try a sample of
//! the operations, unless `AIDB_TEST_WHOLE` is set.

mod full_disk;
mod key_rotation;
mod saved_cases;
mod server;
mod servers;

use aidb_sim::host::CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator::NEW;

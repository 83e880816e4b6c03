//! End-to-end tests of the binaries: the server over sockets with a real client, the server as a process that gets
//! killed, and the `aidb` CLI. On-disk formats are tested here too, because every extra test binary adds build time.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "some helpers serve only the cluster tests"))]
#![allow(clippy::disallowed_macros, reason = "the fuzz targets derive `Arbitrary`, which uses a thread-local")]

mod acl;
mod advisories;
#[cfg(target_os = "linux")]
mod any_client;
mod aof_tool;
mod backups;
mod budget;
#[cfg(target_os = "linux")]
mod capacity;
mod cgroup;
mod cluster;
#[cfg(target_os = "linux")]
mod cluster_replicas;
#[cfg(target_os = "linux")]
mod cluster_users;
mod commands;
mod corrupt_values;
mod corruption;
mod db_tool;
mod differential;
mod engine_choice;
mod external_settings;
mod formats;
mod http;
mod kill9;
mod large_keys;
mod live_migration;
mod load_sources;
#[cfg(target_os = "linux")]
mod machines;
#[cfg(target_os = "linux")]
mod manual;
mod map_tool;
mod master;
mod maxdisk;
mod membership;
#[cfg(target_os = "linux")]
mod memory_pool;
mod moved_dirs;
mod name_index;
mod offline_memory;
mod operation;
mod outputs;
mod peers;
#[cfg(target_os = "linux")]
mod planned_transfers;
mod process;
mod protocol;
mod random_requests;
mod rdb;
mod real_client;
mod reference;
mod repaired_keys;
mod replica;
#[cfg(target_os = "linux")]
mod replicated;
mod restores;
mod rotation;
mod safe_defaults;
mod sessions;
mod settings;
mod support;
#[path = "../../src/engine/base/test_scale.rs"]
#[allow(dead_code, unreachable_pub, reason = "the simulator exports all of this shared file")]
mod test_scale;
mod tls;
mod tracking;
mod tutorials;
mod versions;

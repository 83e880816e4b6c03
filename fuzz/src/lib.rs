//! The properties that each fuzz target asserts for arbitrary bytes.
//!
//! `fuzz/targets/NAME.rs` passes libFuzzer's inputs to a function of this crate. `tests/it/formats` includes the same
//! files and passes every seed below `corpus/fuzz/NAME/`, so that a stable compiler exercises seeds and properties too.
//! A function returns if its properties hold, and panics otherwise. `fuzz/run NAME` fuzzes a target.
//!
//! The features mirror those of `aidb`, so that a target builds only the part that it needs.
#![allow(clippy::disallowed_macros, reason = "`derive(Arbitrary)` uses a thread-local")]

#[cfg(feature = "server")]
pub mod acl;
pub mod aof_manifest;
#[cfg(feature = "json")]
pub mod backlog;
#[cfg(feature = "json")]
pub mod backup;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub mod cluster;
#[cfg(feature = "json")]
pub mod commands;
#[cfg(feature = "server")]
pub mod config;
#[cfg(feature = "json")]
pub mod data;
#[cfg(feature = "json")]
pub mod elements;
pub mod files;
pub mod index;
pub mod log;
pub mod manifest;
pub mod object;
#[cfg(feature = "json")]
pub mod psync;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub mod raft;
#[cfg(feature = "json")]
pub mod rdb;
#[cfg(feature = "json")]
pub mod record;
#[cfg(all(feature = "replicated", target_os = "linux"))]
pub mod replicated;
#[cfg(feature = "json")]
pub mod resp;
#[cfg(feature = "server")]
pub mod resume;
#[cfg(feature = "server")]
pub mod scratch;
#[cfg(feature = "server")]
pub mod script;
#[cfg(feature = "server")]
pub mod server;
pub mod table;
#[cfg(all(feature = "server", target_os = "linux"))]
pub mod texts;
#[cfg(feature = "server")]
pub mod tls;
pub mod typed;
pub mod values;
pub mod wal;

/// Asserts the properties of one target for any bytes.
pub type Check = fn(&[u8]);

/// Every target by name.
pub const TARGETS: &[(&str, Check)] = &[
    #[cfg(feature = "json")]
    ("resp_request", resp::request),
    ("wal_batch", wal::batch),
    ("aof_segment", log::segment),
    ("aof_index", index::footer),
    ("aof_manifest", aof_manifest::manifest),
    ("aof_object", object::object),
    ("sst_block", table::block),
    ("sst_filter", table::filter),
    ("sst_index", table::index),
    ("sst_footer", table::footer),
    ("sst_table", table::table),
    ("typed_key", typed::key),
    ("typed_shape", typed::shape),
    ("value_file", values::file),
    ("manifest", manifest::manifest),
    #[cfg(feature = "json")]
    ("backup_manifest", backup::manifest),
    #[cfg(feature = "json")]
    ("command_record", record::record),
    #[cfg(feature = "json")]
    ("command_log", commands::log),
    #[cfg(all(feature = "cluster", target_os = "linux"))]
    ("raft_log", cluster::log),
    #[cfg(all(feature = "cluster", target_os = "linux"))]
    ("cluster_entry", cluster::entry),
    #[cfg(all(feature = "cluster", target_os = "linux"))]
    ("node_message", cluster::message),
    #[cfg(feature = "server")]
    ("acl_rules", acl::rules),
    #[cfg(feature = "server")]
    ("config", config::config),
    #[cfg(feature = "json")]
    ("rdb", rdb::rdb),
    #[cfg(feature = "json")]
    ("psync", psync::handshake),
    #[cfg(feature = "json")]
    ("command_args", data::arguments),
    #[cfg(feature = "json")]
    ("restore", data::restore),
    #[cfg(feature = "json")]
    ("json_document", data::json_document),
    #[cfg(feature = "json")]
    ("json_path", data::json_path),
    #[cfg(feature = "json")]
    ("json_cbor", data::json_cbor),
    #[cfg(feature = "json")]
    ("json_leaves", data::json_leaves),
    #[cfg(feature = "json")]
    ("bloom", data::bloom),
    #[cfg(feature = "json")]
    ("hyperloglog", data::hyperloglog),
    #[cfg(feature = "json")]
    ("master_stream", data::master),
    #[cfg(feature = "server")]
    ("lua_json", script::json),
    #[cfg(feature = "server")]
    ("lua_msgpack", script::msgpack),
    #[cfg(feature = "server")]
    ("lua_struct", script::structs),
    #[cfg(feature = "server")]
    ("lua_header", script::header),
    #[cfg(feature = "server")]
    ("lua_library", script::library),
    #[cfg(feature = "server")]
    ("lua_source", script::source),
    #[cfg(feature = "json")]
    ("backlog", backlog::backlog),
    #[cfg(feature = "json")]
    ("element", elements::element),
    ("small_files", files::small),
    ("damaged_engine", files::damaged),
    #[cfg(all(feature = "cluster", target_os = "linux"))]
    ("node_request", cluster::request),
    #[cfg(all(feature = "replicated", target_os = "linux"))]
    ("replicated_call", replicated::call),
    #[cfg(feature = "server")]
    ("acl_file", acl::file),
    #[cfg(all(feature = "server", target_os = "linux"))]
    ("cluster_texts", texts::cluster),
    #[cfg(all(feature = "server", target_os = "linux"))]
    ("node_files", texts::node_files),
    #[cfg(feature = "server")]
    ("tls_files", tls::files),
    #[cfg(feature = "server")]
    ("resumed_connection", resume::formats),
    #[cfg(all(feature = "cluster", target_os = "linux"))]
    ("raft_node", raft::node),
    #[cfg(all(feature = "cluster", target_os = "linux"))]
    ("snapshot_part", raft::snapshot_part),
];

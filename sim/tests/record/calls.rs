//! The many ways to change and sync a directory. A test passes only if its recording reproduces the real directory.
#![expect(unsafe_code, reason = "makes system calls that std does not wrap")]

use super::*;
use aidb_sim::{AckLog, record};
use std::ffi::CString;
use std::io::{BufRead, BufReader, IoSlice, Read, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::process::Command;

const PAGE: usize = 4096;

fn c_path(path: &Path) -> CString {
    CString::new(path.as_os_str().as_bytes()).unwrap()
}

fn open(path: &Path, flags: i32) -> io::Result<File> {
    File::options().read(true).write(true).custom_flags(flags).open(path)
}

fn sync_file_system(dir: &Path) -> io::Result<()> {
    // SAFETY: the call takes no pointers.
    assert_eq!(unsafe { libc::syncfs(File::open(dir)?.as_raw_fd()) }, 0);
    Ok(())
}

/// Runs `change` on a file of two zeroed pages, and requires that it has made a 1 at `offset` durable.
fn is_durable(offset: usize, change: impl Fn(&Path) -> Fallible) -> Result<u64, RecordError> {
    let test = record(|dir, log| {
        sync(dir)?;
        change(&dir.join("a"))?;
        log.ack(());
        Ok(())
    });
    test.setup(|dir| Ok(fs::write(dir.join("a"), [0; 2 * PAGE])?)).states(10).try_check(|dir, acked| {
        assert!(acked.is_empty() || fs::read(dir.join("a"))?[offset] == 1);
        Ok(())
    })
}

/// Sets every byte of the file to 1 through a mapping, and passes its second page to `msync`.
fn write_mapped(path: &Path, flags: i32) -> Fallible {
    let file = open(path, 0)?;
    // SAFETY: the file has two pages, and the mapping is never removed.
    unsafe {
        let pages = libc::mmap(std::ptr::null_mut(), 2 * PAGE, libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd(), 0);
        assert_eq!(libc::mprotect(pages, 2 * PAGE, libc::PROT_WRITE), 0);
        pages.write_bytes(1, 2 * PAGE);
        assert_eq!(libc::msync(pages.add(PAGE), 1, flags), 0);
    }
    Ok(())
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "needs pages of 4 KiB")]
fn msync_covers_only_its_pages() {
    is_durable(2 * PAGE - 1, |path| write_mapped(path, libc::MS_SYNC)).unwrap();
    assert_finds(is_durable(PAGE - 1, |path| write_mapped(path, libc::MS_SYNC)), "sync `a` first");
    assert_finds(is_durable(PAGE, |path| write_mapped(path, libc::MS_ASYNC)), "sync `a` first");
    is_durable(0, |path| write_mapped(path, libc::MS_ASYNC).and(Ok(sync(path)?))).unwrap();
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "needs pages of 4 KiB")]
fn a_mapped_write_is_recorded_before_a_later_call() {
    let test = record(|dir, log| {
        write_mapped(&dir.join("flag"), libc::MS_ASYNC)?;
        open(&dir.join("data"), libc::O_DSYNC)?.write_all(b"data")?;
        log.ack(());
        Ok(())
    });
    let setup = |dir: &Path| Ok(fs::write(dir.join("flag"), [0; 2 * PAGE]).and(fs::write(dir.join("data"), ""))?);
    let result = test.setup(setup).try_check(|dir, _| {
        assert!(fs::read(dir.join("flag"))?[0] == 0 || !fs::read(dir.join("data"))?.is_empty());
        Ok(())
    });
    assert_finds(result, "of `flag`");
}

#[test]
fn a_daemon_of_the_check_is_gone_before_the_next_state() {
    record(replace_file).states(0).check(|dir, _| {
        let lock = File::create(dir.with_extension("lock"))?;
        lock.try_lock()?;
        Ok(Command::new("sleep").arg("1000").stdin(lock).process_group(0).spawn().map(drop)?)
    });
}

#[test]
fn a_synchronous_write_covers_only_itself() {
    let write = |path: &Path| {
        open(path, 0)?.write_all_at(&[1], 0)?;
        Ok(open(path, libc::O_DSYNC)?.write_all_at(&[1], PAGE as u64)?)
    };
    is_durable(PAGE, write).unwrap();
    assert_finds(is_durable(0, write), "lost the write of bytes 0..1 of `a`");
    is_durable(0, |path| write(path).and(Ok(sync_file_system(path)?))).unwrap();
}

#[test]
fn descriptors_are_followed_across_dup_and_rename() {
    let change = |path: &Path| {
        let mut first = open(path, 0)?;
        let mut second = first.try_clone()?;
        fs::rename(path, path.with_extension("moved"))?;
        first.seek(SeekFrom::Start(7))?;
        second.write_all(&[1])?;
        fs::rename(path.with_extension("moved"), path)?;
        first.sync_data()?;
        Ok(sync(path.parent().unwrap())?)
    };
    is_durable(7, change).unwrap();
}

#[test]
fn every_kind_of_change_is_recorded() {
    let program = |dir: &Path, log: AckLog<()>| {
        std::env::set_current_dir(dir)?;
        fs::create_dir_all("x/y/")?;
        let mut file = open("x/y/../a".as_ref(), libc::O_CREAT | libc::O_APPEND)?;
        assert_eq!(file.write_vectored(&[IoSlice::new(b"one"), IoSlice::new(&[b'-'; 2 * PAGE])])?, 3 + 2 * PAGE);
        file.write_all_at(b"appended in spite of its offset", 0)?;
        fs::copy("x/a", "copy")?;
        fs::set_permissions("copy", fs::Permissions::from_mode(0o500))?;
        fs::hard_link("x/a", "link")?;
        symlink("x/y/target", "symlink")?;
        fs::write("symlink", "through a dangling link")?;
        fs::rename("x/y", "z")?;
        fs::create_dir("gone")?;
        fs::write("gone/file", "data")?;
        fs::remove_dir_all("gone")?;
        UnixListener::bind("socket")?;
        assert!(fs::rename("missing", "copy").is_err() && fs::create_dir("x").is_err());

        let (mut pipe, mut writer) = io::pipe()?;
        std::thread::spawn(move || writer.write_all(&[9; 100_000]));
        io::copy(&mut pipe, &mut File::create("piped")?)?;

        let mut unnamed = open(dir, libc::O_TMPFILE)?;
        unnamed.write_all(b"was unnamed")?;
        let from = c_path(format!("/proc/self/fd/{}", unnamed.as_raw_fd()).as_ref());
        let (cwd, punch) = (libc::AT_FDCWD, libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE);
        // SAFETY: the paths are C strings.
        unsafe {
            assert_eq!(libc::linkat(cwd, from.as_ptr(), cwd, c"named".as_ptr(), libc::AT_SYMLINK_FOLLOW), 0);
            assert_eq!(libc::fallocate(file.as_raw_fd(), punch, 1, 5000), 0);
            assert_eq!(libc::fallocate(file.as_raw_fd(), 0, 0, 20_000), 0);
            assert_eq!(libc::truncate(c"piped".as_ptr(), 70_000), 0);
        }
        sync_file_system(dir)?;
        log.ack(());
        Ok(())
    };
    record(program).states(100).check(|dir, acked| {
        if !acked.is_empty() {
            assert_eq!(fs::read(dir.join("named"))?, b"was unnamed");
            assert_eq!(fs::read(dir.join("z/target"))?, b"through a dangling link");
            assert_eq!(fs::metadata(dir.join("link"))?.ino(), fs::metadata(dir.join("x/a"))?.ino());
            assert_eq!(fs::metadata(dir.join("copy"))?.mode() & 0o777, 0o700);
        }
        Ok(())
    });
}

#[test]
fn a_binary_is_recorded_with_its_subprocesses() {
    let run = |script: &'static str| {
        let test = record(move |dir, log| {
            assert!(Command::new("sh").args(["-ec", script]).current_dir(dir).status()?.success());
            log.ack(1);
            Ok(())
        });
        test.try_check(has_acked_version)
    };
    run("printf 'version 1' | cat >a.tmp; sync a.tmp; mv a.tmp a; sync .").unwrap();
    assert_finds(run("printf 'version 1' | cat >a.tmp; mv a.tmp a; sync a ."), "but not its contents");
}

#[test]
fn threads_append_concurrently_and_are_killed_at_the_end() {
    let program = |dir: &Path, log: AckLog<u8>| {
        let mut noise = File::create(dir.join("noise"))?;
        std::thread::spawn(move || while noise.write_all(b"-").and(noise.set_len(1)).and(noise.rewind()).is_ok() {});
        let file = &open(&dir.join("log"), libc::O_CREAT | libc::O_APPEND)?;
        sync(dir)?;
        std::thread::scope(|scope| {
            for thread in 0..4 {
                scope.spawn(move || {
                    for record in 1 + 10 * thread..=10 + 10 * thread {
                        (&*file).write_all(&[record]).and(file.sync_data()).unwrap();
                        log.ack(record);
                    }
                });
            }
        });
        Ok(())
    };
    record(program).states(100).check(|dir, acked| {
        let records = fs::read(dir.join("log")).unwrap_or_default();
        assert!(acked.iter().all(|record| records.contains(record)));
        Ok(())
    });
}

#[test]
fn ack_reply_finds_a_server_that_replies_before_it_syncs() {
    let serve = |replies_early: bool, ack: fn(AckLog<u32>, u32)| {
        let program = |dir: &Path, log: AckLog<u32>| {
            let (client, mut server) = UnixStream::pair()?;
            fs::write(dir.join("a.tmp"), "version 1")?;
            sync(&dir.join("a.tmp"))?;
            fs::rename(dir.join("a.tmp"), dir.join("a"))?;
            if !replies_early {
                sync(dir)?;
            }
            server.write_all(b"OK\n")?;
            sync(dir)?;

            BufReader::new(client).read_line(&mut String::new())?;
            ack(log, 1);
            Ok(())
        };
        record(program).try_check(has_acked_version)
    };
    serve(false, AckLog::ack_reply).unwrap();
    serve(true, AckLog::ack).unwrap();
    assert_finds(serve(true, AckLog::ack_reply), "sync the directory `.` first");
}

#[test]
fn a_call_that_cannot_be_recorded_is_named() {
    let attempt = |change: fn(&Path) -> Fallible| {
        record(|dir, log| replace_file(dir, log).and_then(|()| change(dir))).try_check(has_acked_version)
    };
    let exchange = |dir: &Path| {
        let (a, cwd) = (c_path(&dir.join("a")), libc::AT_FDCWD);
        // SAFETY: the paths are C strings.
        unsafe { libc::syscall(libc::SYS_renameat2, cwd, a.as_ptr(), cwd, a.as_ptr(), libc::RENAME_EXCHANGE) };
        Ok(())
    };
    assert_refused(attempt(exchange), "RENAME_EXCHANGE");

    let move_in = |dir: &Path| {
        fs::write(dir.with_extension("outside"), "data")?;
        Ok(fs::rename(dir.with_extension("outside"), dir.join("b"))?)
    };
    assert_refused(attempt(move_in), "renames or links `b` into its directory from outside");
    assert_refused(attempt(|dir| Ok(fs::remove_dir_all(dir).and_then(|()| fs::create_dir(dir))?)), "subdirectory");
    assert_refused(attempt(|dir| Ok(File::create(dir.join("b"))?.set_len(1 << 40)?)), "longer than 256 MiB");

    let io_uring = |_: &Path| {
        // SAFETY: the parameters have the size that the call expects.
        assert_eq!(unsafe { libc::syscall(libc::SYS_io_uring_setup, 1, [0u64; 15].as_mut_ptr()) }, -1);
        assert_eq!(io::Error::last_os_error().raw_os_error(), Some(libc::ENOSYS));
        Ok(())
    };
    attempt(io_uring).unwrap();
}

#[test]
fn a_change_that_escapes_the_recording_fails_the_test() {
    // This thread is not traced, because the program does not start it.
    let (ours, theirs) = UnixStream::pair().unwrap();
    std::thread::spawn(move || {
        let mut path = String::new();
        BufReader::new(&theirs).read_line(&mut path)?;
        fs::write(path.trim_end(), "version 9")?;
        (&theirs).write_all(b"!")
    });

    let program = |dir: &Path, log| {
        replace_file(dir, log)?;
        writeln!(&ours, "{}", dir.join("a").display())?;
        Ok((&ours).read_exact(&mut [0])?)
    };
    assert_refused(record(program).try_check(has_acked_version), "the recording does not reproduce `a`");
}

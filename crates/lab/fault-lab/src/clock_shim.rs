//! Controls the wall clock of another process, through a small library that is loaded with `LD_PRELOAD`.

use std::{
    env, fs,
    os::unix::fs::FileExt,
    path::PathBuf,
    process::Command,
    sync::OnceLock,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, bail};
use tempfile::{NamedTempFile, TempDir, TempPath};

const SOURCE: &str = include_str!("clock_shim.c");

/// The fake clock of one process. The process reads the settings from a file whenever it reads the time.
#[derive(Debug)]
pub(crate) struct ClockShim {
    file: TempPath,
}

impl ClockShim {
    /// Creates a clock that shows the real time until it is [set](Self::set).
    pub(crate) fn new() -> Result<Self> {
        let shim = Self { file: NamedTempFile::with_prefix("fault-lab-clock-")?.into_temp_path() };
        fs::write(&shim.file, [0; 24])?;
        shim.set(Duration::ZERO, false, 1.0)?;
        Ok(shim)
    }

    /// Returns the environment variables that make a process use this clock.
    pub(crate) fn environment(&self) -> [(&'static str, PathBuf); 2] {
        let library = LIBRARY.get().expect("`prepare` is called before any server starts");
        [("LD_PRELOAD", library.clone()), ("FAULT_LAB_CLOCK", self.file.to_path_buf())]
    }

    /// Sets the clock `offset` ahead of the real time, or behind it if `backwards` is set. It then runs at `rate`.
    pub(crate) fn set(&self, offset: Duration, backwards: bool, rate: f64) -> Result<()> {
        let started = SystemTime::now();
        self.start(started, if backwards { started - offset } else { started + offset }, rate)
    }

    /// Makes the clock show `fake_time` at the real time `started`, and run at `rate` from then on.
    pub(crate) fn start(&self, started: SystemTime, fake_time: SystemTime, rate: f64) -> Result<()> {
        let nanos =
            |time: SystemTime| anyhow::Ok(i64::try_from(time.duration_since(UNIX_EPOCH)?.as_nanos())?);
        let (started, fake_time) = (nanos(started)?, nanos(fake_time)?);
        let file = fs::OpenOptions::new().write(true).open(&self.file)?;
        let bytes = [(fake_time - started).to_ne_bytes(), started.to_ne_bytes(), rate.to_ne_bytes()].concat();
        file.write_all_at(&bytes, 0).context("cannot set a clock")
    }
}

/// The path of the library, which [`prepare`] compiles once.
static LIBRARY: OnceLock<PathBuf> = OnceLock::new();

/// Compiles the library. It is deleted when the returned directory is dropped.
pub(crate) fn prepare() -> Result<TempDir> {
    let directory = tempfile::Builder::new().prefix("fault-lab-").tempdir()?;
    let source = directory.path().join("shim.c");
    let library = directory.path().join("shim.so");
    fs::write(&source, SOURCE)?;
    let compiler = env::var("CC").unwrap_or_else(|_| "cc".to_owned());
    let args = ["-shared", "-fPIC", "-O2", "-o"];
    let result = Command::new(&compiler).args(args).args([&library, &source]).arg("-ldl").output();
    let output = result.with_context(|| {
        format!("cannot run the C compiler {compiler:?} to build the clock shim; install one, or set CC")
    })?;
    if !output.status.success() {
        bail!("the clock shim does not compile:\n{}", String::from_utf8_lossy(&output.stderr));
    }
    LIBRARY.get_or_init(|| library);
    Ok(directory)
}

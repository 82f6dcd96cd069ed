//! Links the C++ library statically. RocksDB needs the library of the compiler that built it, which may be newer than
//! that of the system where the program runs.

use std::error::Error;
use std::path::Path;
use std::process::Command;

#[expect(clippy::disallowed_methods, reason = "cargo passes the settings of a build script in the environment")]
fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");

    // Some systems, such as Fedora, have the static library in a separate package. Without it, the shared one is used.
    let linker = std::env::var_os("RUSTC_LINKER").unwrap_or_else(|| "cc".into());
    let archive = Command::new(linker).arg("-print-file-name=libstdc++.a").output()?.stdout;
    if !archive.starts_with(b"/") {
        return Ok(());
    }

    // librocksdb-sys always asks for `-lstdc++`. The linker finds this script before the shared library.
    let out_dir = std::env::var("OUT_DIR")?;
    std::fs::write(Path::new(&out_dir).join("libstdc++.so"), "INPUT(-l:libstdc++.a)\n")?;
    println!("cargo::rustc-link-search=native={out_dir}");
    Ok(())
}

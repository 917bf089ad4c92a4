//! `penstock-fdb-substitute DIRECTORY` is the server of the substitute for FoundationDB. It puts
//! into the directory the cluster file `fdb.cluster`, and `libfdb_c.so` for `LD_LIBRARY_PATH`.

use std::{env, error::Error, fs, path::PathBuf};

fn main() -> Result<(), Box<dyn Error>> {
    let directory = PathBuf::from(
        env::args_os()
            .nth(1)
            .ok_or("usage: penstock-fdb-substitute DIRECTORY")?,
    );
    fs::create_dir_all(&directory)?;
    let library = env::current_exe()?.with_file_name("examples/libfdb_c.so");
    fs::copy(library, directory.join("libfdb_c.so"))?;
    Ok(fdb_substitute::server::serve(&directory)?)
}

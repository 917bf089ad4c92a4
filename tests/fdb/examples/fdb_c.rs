//! The substitute as `libfdb_c.so`.

use fdb_substitute as _;

//! Mistakes of users, and data from unknown programs: each must cause a clear error, and the
//! cluster must keep running.

mod command_line;
mod data_dir;
mod full_disk;
mod mount_point;
mod network;
mod ports;

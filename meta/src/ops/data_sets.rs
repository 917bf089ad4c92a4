//! Operations on data sets and uploads.

pub mod add_data_set;
pub mod change_data_set;
pub mod count_use;
pub mod describe_objects;
pub mod import_objects;
pub mod list_data_sets;
pub mod list_objects;
pub mod prune_data_set;
pub mod publish_copy;
pub mod removals;
pub mod uploads;

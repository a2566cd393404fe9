//! What people and CloudWatch get: the response, the texts of alerts, the weekly report, the calendar and the metrics.

pub mod calendar;
pub mod metrics;
pub mod response;
mod summary;
pub mod text;
pub mod unchecked;
pub mod weekly;

//! The requests and replies that the commands, the REST API and the nodes exchange as JSON.

mod audit;
mod encryption;
mod objects;
pub mod patterns;
mod protection;
mod requests;
pub mod typed;
mod views;

pub use encryption::*;
pub use objects::*;
pub use protection::*;
pub use requests::*;
pub use views::*;

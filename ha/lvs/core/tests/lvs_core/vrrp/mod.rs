//! Tests of the advertisement wire format and of elections between routers.

mod adverts;
mod elections;
mod lan;
mod tracking;

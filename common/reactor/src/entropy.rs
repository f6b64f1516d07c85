//! The system's random source.

use base::Entropy;

/// Random bytes from the operating system. The process aborts if none are available.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemEntropy;

impl Entropy for SystemEntropy {
    fn fill(&mut self, out: &mut [u8]) {
        if let Err(e) = getrandom::fill(out) {
            // Without randomness, challenges would be predictable and every login could be forged.
            tracing::error!(error = %e, "cannot get random bytes from the operating system; aborting");
            std::process::abort();
        }
    }
}

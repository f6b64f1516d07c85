//! Generates initiator names.

/// open-iscsi's default prefix.
pub const PREFIX: &str = "iqn.2016-04.com.open-iscsi";

/// Generates a unique initiator name.
pub fn new_name(prefix: &str) -> std::io::Result<String> {
    let mut random = [0u8; 6];
    rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty())?;
    Ok(format!("{prefix}:{}", base::hex::encode(&random)))
}

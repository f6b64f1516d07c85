//! The commands of /backstores/block and /backstores/fileio.

use std::path::Path;

use base::Entropy;
use import::saveconfig::StorageObject;
use reactor::SystemEntropy;
use tool::size::Size;

use crate::disks::{self, DEFAULT_BLOCK_BYTES, DiskInfo, NewFile};
use crate::draft::Draft;
use crate::error::{Error, Result};
use crate::setting_tables::{BLOCK_SIZE, MODEL_ALIAS, Preference, WRITE_CACHE};
use crate::syntax::Arguments;
use crate::tree::{self, BLOCK, FILEIO, Location, Node};
use crate::validation;

pub fn create_block(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    let name = arguments.required("name")?;
    let typed = arguments.required("dev")?;
    let mut object = new_object(draft, BLOCK, name, typed, arguments.optional("wwn"))?;
    object.readonly = arguments.flag("readonly", false)?.into();

    // In a container, a file may stand in for a disk in /dev.
    let disk = disks::examine(&draft.root, &object.dev)?;
    let disk = disk.filter(|disk| disk.is_device || object.dev.starts_with("/dev/"));
    add(draft, object, &disk.ok_or_else(|| Error::NotBlockDevice(typed.to_owned()))?);

    draft.say(format!("Created block storage object {name} using {typed}."));
    draft.enter_created(at, name);
    Ok(())
}

pub fn create_fileio(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    let name = arguments.required("name")?;
    let typed = arguments.required("file_or_dev")?;
    let size = arguments.optional("size").map(parse_size).transpose()?;
    let is_sparse = arguments.flag("sparse", true)?;

    let mut object = new_object(draft, FILEIO, name, typed, arguments.optional("wwn"))?;
    set_write_back(&mut object, arguments.flag("write_back", true)?);

    let disk = match (disks::examine(&draft.root, &object.dev)?, size) {
        (Some(disk), None) => disk,
        (Some(disk), Some(_)) if disk.is_device => {
            draft.say("Block device, size parameter ignored");
            disk
        }
        (Some(disk), Some(_)) => {
            draft.say(format!("{typed} exists, using its size ({} bytes) instead", disk.size_bytes));
            disk
        }
        (None, None) => return Err(Error::MissingSize),
        (None, Some(size_bytes)) => {
            draft.new_file = Some(NewFile::create(Path::new(&object.dev), size_bytes, is_sparse)?);
            DiskInfo { is_device: false, size_bytes, block_bytes: DEFAULT_BLOCK_BYTES }
        }
    };

    add(draft, object, &disk);
    draft.say(format!("Created fileio {name} with size {}", disk.size_bytes));
    draft.enter_created(at, name);
    Ok(())
}

/// Returns the path of the storage object that `typed` names. For a file or device, it creates an object first.
pub fn find_or_create(draft: &mut Draft, at: &Location, typed: &str) -> Result<String> {
    match tree::resolve(&draft.state.config, &at.path, typed) {
        Ok(Location { node: Node::Object(_), path }) => return Ok(path),
        Ok(_) => return Err(Error::InvalidObject),
        Err(Error::NoSuchPath(_)) => {}
        Err(error) => return Err(error),
    }

    let disk = disks::examine(&draft.root, typed)?.ok_or(Error::InvalidObject)?;
    let name = typed.trim_matches('/').replace('/', "-");
    let mut object = new_object(draft, if disk.is_device { BLOCK } else { FILEIO }, &name, typed, None)?;
    if !disk.is_device {
        set_write_back(&mut object, false);
    }

    let path = object.path();
    add(draft, object, &disk);
    draft.say(format!("Created storage object {name}."));
    Ok(path)
}

/// Deletes a storage object with its LUNs. Its data stays.
pub fn delete(draft: &mut Draft, at: &Location, arguments: &Arguments) -> Result {
    let name = arguments.required("name")?;
    let path = format!("{}/{name}", at.path);
    let config = &mut draft.state.config;

    let position = config.storage_objects.iter().position(|object| object.path() == path);
    config.storage_objects.remove(position.ok_or_else(|| Error::NoSuchObject(name.to_owned()))?);

    for group in config.targets.iter_mut().flat_map(|target| &mut target.tpgs) {
        group.luns.retain(|lun| lun.storage_object != path);
        tree::remove_dangling_mappings(group);
    }

    draft.say(format!("Deleted storage object {name}."));
    Ok(())
}

fn new_object(
    draft: &Draft,
    plugin: &str,
    name: &str,
    typed: &str,
    wwn: Option<&str>,
) -> Result<StorageObject> {
    let dev = draft.file_path(typed)?.into_os_string().into_string();
    let object = StorageObject {
        name: name.to_owned(),
        plugin: plugin.to_owned(),
        dev: dev.map_err(|_| Error::invalid("path", "UTF-8"))?,
        wwn: wwn.map_or_else(random_serial, str::to_owned),
        ..StorageObject::default()
    };

    validation::check_object(&object, &draft.state.config.storage_objects)?;
    Ok(object)
}

fn set_write_back(object: &mut StorageObject, is_on: bool) {
    object.write_back = is_on.into();
    object.attributes.insert(WRITE_CACHE.into(), u8::from(is_on).into());
}

fn add(draft: &mut Draft, mut object: StorageObject, disk: &DiskInfo) {
    object.size = (object.plugin == FILEIO).then_some(disk.size_bytes);
    object.attributes.insert(BLOCK_SIZE.into(), disk.block_bytes.into());
    object.attributes.insert(MODEL_ALIAS.into(), u8::from(draft.prefers(Preference::NAME_AS_MODEL)).into());

    draft.state.config.storage_objects.push(object);
}

fn parse_size(text: &str) -> Result<u64> {
    let size = text.parse::<Size>().ok().filter(|Size(bytes)| *bytes >= u64::from(DEFAULT_BLOCK_BYTES));

    size.map(|Size(bytes)| bytes).ok_or_else(|| Error::invalid("size", "at least 512 bytes, such as 10G"))
}

/// A random UUID (RFC 9562 5.4).
pub fn random_serial() -> String {
    let mut bytes = [0; 16];
    SystemEntropy.fill(&mut bytes);
    bytes[6] = (bytes[6] & 0x0f) | 0x40;
    bytes[8] = (bytes[8] & 0x3f) | 0x80;

    let digits = format!("{:032x}", u128::from_be_bytes(bytes));
    [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| &digits[range]).join("-")
}

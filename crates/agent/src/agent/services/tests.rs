//! Tests that every change to a record is saved, and that nothing else causes a write.

use std::fs;
use std::path::PathBuf;

use env::Env;
use tempfile::TempDir;

use super::*;
use crate::files;

const SPACE: u32 = 7;
const OTHER_SPACE: u32 = 8;
const INSTANCE: InstanceKey = (SPACE, 1);

/// A store that starts empty, so that a file in it proves a write.
struct Disk {
    store: Store,
    _dir: TempDir,
}

impl Disk {
    fn new() -> Disk {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = Store::open(dir.path(), &Env::production()).unwrap();
        Disk { store, _dir: dir }
    }

    fn records(&self) -> PathBuf {
        self.store.root().join("services")
    }

    fn read(&self, space: u32) -> Option<Service> {
        files::read(&self.records().join(space.to_string())).unwrap()
    }
}

fn service(name: &str) -> Service {
    let instance = Instance {
        template: 42,
        ..Instance::default()
    };
    Service {
        name: name.to_owned(),
        instances: BTreeMap::from([(INSTANCE.1, instance)]),
        ..Service::default()
    }
}

fn loaded() -> Services {
    Services::new(BTreeMap::from([
        (SPACE, service("web")),
        (OTHER_SPACE, service("db")),
    ]))
}

#[tokio::test]
async fn every_kind_of_edit_is_saved_for_its_service_alone() {
    let edits: [fn(&mut Services); 5] = [
        |services| services.edit(SPACE).unwrap().has_shared = true,
        |services| services.edit_or_create(SPACE).has_shared = true,
        |services| services.edit_instance(INSTANCE).unwrap().start = 2,
        |services| assert!(services.replace(SPACE, service("api"))),
        |services| services.mark_template_ready(INSTANCE),
    ];
    let disk = Disk::new();
    for (index, edit) in edits.into_iter().enumerate() {
        let mut services = loaded();
        edit(&mut services);
        assert_ne!(services.get(SPACE), Some(&service("web")), "edit {index}");
        assert!(services.is_unsaved(SPACE), "edit {index}");
        assert!(!services.is_unsaved(OTHER_SPACE), "edit {index}");

        services.save(SPACE, &disk.store).await.unwrap();
        assert_eq!(disk.read(SPACE).as_ref(), services.get(SPACE), "edit {index}");
        assert!(!services.is_unsaved(SPACE), "edit {index}");
    }
}

#[tokio::test]
async fn repeated_assignments_and_probe_results_write_nothing() {
    let mut ready = service("web");
    ready.last_ready_template = 42;
    let mut services = Services::new(BTreeMap::from([(SPACE, ready.clone())]));
    assert!(!services.replace(SPACE, ready));
    services.mark_template_ready(INSTANCE);

    let disk = Disk::new();
    services.save(SPACE, &disk.store).await.unwrap();
    assert_eq!(disk.read(SPACE), None);
}

#[test]
fn edit_of_a_missing_record_marks_nothing() {
    let mut services = loaded();
    assert!(services.edit(9).is_none());
    assert!(services.edit_instance((9, 1)).is_none());
    assert!(services.edit_instance((SPACE, 2)).is_none());
    services.mark_template_ready((SPACE, 2));
    services.remove(9);
    assert!(!services.is_unsaved(9));
    assert!(!services.is_unsaved(SPACE));
}

#[tokio::test]
async fn removed_or_emptied_record_loses_its_file() {
    let removals: [fn(&mut Services); 2] = [
        |services| services.remove(SPACE),
        |services| {
            *services.edit(SPACE).unwrap() = Service::default();
            assert!(services.discard_if_empty(SPACE));
        },
    ];
    let disk = Disk::new();
    for remove in removals {
        let mut services = Services::new(BTreeMap::new());
        assert!(services.replace(SPACE, service("web")));
        assert!(!services.discard_if_empty(SPACE));
        services.save(SPACE, &disk.store).await.unwrap();
        assert_eq!(disk.read(SPACE), Some(service("web")));

        remove(&mut services);
        assert_eq!(services.get(SPACE), None);
        services.save(SPACE, &disk.store).await.unwrap();
        assert_eq!(disk.read(SPACE), None);
    }
}

#[tokio::test]
async fn change_stays_unsaved_until_a_save_succeeds() {
    let disk = Disk::new();
    let mut services = loaded();
    services.edit(SPACE).unwrap().has_shared = true;
    fs::remove_dir(disk.records()).unwrap();
    services.save(SPACE, &disk.store).await.unwrap_err();
    assert!(services.is_unsaved(SPACE));

    fs::create_dir(disk.records()).unwrap();
    services.save(SPACE, &disk.store).await.unwrap();
    assert!(disk.read(SPACE).unwrap().has_shared);
    assert!(!services.is_unsaved(SPACE));
}

//! The models of the short and the deep check.

use crate::setting::{Expected, Setting};

/// Returns models that must be safe. The Byzantine validator leads a different view in each model.
fn safe(views: u8) -> Vec<Setting> {
    (0..4)
        .map(|faulty| Setting::new(4, &[faulty], views))
        .collect()
}

/// Returns a model that must fork, which shows that the checker can detect a fork.
#[must_use]
pub fn too_many_byzantine() -> Setting {
    Setting {
        expected: Expected::Fork,
        ..Setting::new(4, &[1, 2], 2).named("n=4, two Byzantine")
    }
}

/// Returns the models of the short check.
#[must_use]
pub fn short() -> Vec<Setting> {
    let mut worlds = safe(4);
    worlds.push(Setting::new(5, &[2], 3));
    worlds.push(Setting::new(4, &[1], 2).in_any_order(6));
    worlds.push(Setting::new(4, &[2], 3).in_any_order(5));
    worlds.push(too_many_byzantine());
    worlds
}

/// Returns the models of the deep check, which takes about eight minutes.
#[must_use]
pub fn deep() -> Vec<Setting> {
    let mut worlds = short();
    worlds.extend(safe(5));
    worlds.extend((0..5).map(|faulty| Setting::new(5, &[faulty], 4)));
    worlds.push(Setting::new(7, &[2, 3], 3));
    worlds.extend((1..4).map(|faulty| Setting::new(4, &[faulty], 3).in_any_order(6)));
    worlds
}

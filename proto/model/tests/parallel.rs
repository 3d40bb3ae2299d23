//! Splits work into parts.

use cybermesh_model::parallel::map_parts;

const TEN_ITEMS: [u8; 10] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9];

fn sizes_of_parts(parts: usize) -> Vec<usize> {
    map_parts(parts, &TEN_ITEMS, &|part| vec![part.len()])
}

#[test]
fn fewer_than_two_parts_leave_the_items_together() {
    assert_eq!(sizes_of_parts(0), [10]);
    assert_eq!(sizes_of_parts(1), [10]);
}

#[test]
fn parts_differ_by_at_most_one_item() {
    assert_eq!(sizes_of_parts(3), [4, 3, 3]);
    assert_eq!(sizes_of_parts(4), [3, 2, 3, 2]);
}

#[test]
fn more_parts_than_items_give_each_item_its_own() {
    assert_eq!(sizes_of_parts(99), [1; 10]);
}

#[test]
fn results_keep_the_order_of_the_items() {
    assert_eq!(map_parts(3, &TEN_ITEMS, &|part| part.to_vec()), TEN_ITEMS);
}

from django.contrib.auth.models import User
from django.test import TestCase

from guestbook.models import Entry


class GuestbookTests(TestCase):
    def test_a_new_entry_is_shown(self):
        self.assertContains(self.client.post("/", {"text": "Hello"}, follow=True), "Hello")

    def test_the_admin_finds_an_entry(self):
        Entry.objects.create(text="100% sure")
        self.client.force_login(User.objects.create_superuser("admin"))
        self.assertContains(self.client.get("/admin/guestbook/entry/?q=sure"), "100% sure")

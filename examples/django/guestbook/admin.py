from django.contrib import admin

from guestbook.models import Entry

admin.site.register(Entry, date_hierarchy="created", search_fields=["text"])
